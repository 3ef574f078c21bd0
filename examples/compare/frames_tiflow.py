import numpy as np

import tiflow


@tiflow.task
def render(zoom):
    axis = np.linspace(-1, 1, 200) / zoom
    z = c = axis + 1j * axis[:, None] - 0.745 + 0.113j
    for _ in range(100):
        z = np.where(abs(z) < 2, z * z + c, 2)
    return abs(z) < 2


with tiflow.connect():
    np.save("frames.npy", tiflow.gather(render.map(range(1, 49))))
