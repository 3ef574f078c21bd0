import numpy as np
from dask.distributed import Client


def render(zoom):
    axis = np.linspace(-1, 1, 200) / zoom
    z = c = axis + 1j * axis[:, None] - 0.745 + 0.113j
    for _ in range(100):
        z = np.where(abs(z) < 2, z * z + c, 2)
    return abs(z) < 2


if __name__ == "__main__":
    with Client() as client:
        np.save("frames.npy", client.gather(client.map(render, range(1, 49))))
