"""Dask's collections, computed on a tiflow cluster. Needs `pip install "dask[array]"`."""

import dask
import dask.array as da

import tiflow


@dask.delayed
def square(x):
    return x * x


with tiflow.connect() as client, dask.config.set(scheduler=client.executor()):
    x = da.arange(1_000_000, chunks=100_000)
    print((x - x.mean()).max().compute())
    print(dask.delayed(sum)([square(n) for n in range(100)]).compute())
