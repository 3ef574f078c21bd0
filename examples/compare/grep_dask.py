import dask.bag as db
from dask.distributed import Client

if __name__ == "__main__":
    with Client():
        lines = db.read_text("logs/*.log", files_per_partition=500, include_path=True)
        for line, path in lines.filter(lambda pair: "ERROR" in pair[0]).compute():
            print(f"{path}:{line}", end="")
