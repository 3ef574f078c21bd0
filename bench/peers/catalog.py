"""The systems that are compared: what they need, and how they are set up."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Entry:
    title: str
    adapter: str  #: MODULE:CLASS in `systems`
    storage: str
    settings: str
    environment: str = ""  #: name of a file in requirements/; "": the environment of the project
    package: str = ""  #: of Debian


REPLICATED = "fsync, 3 replicas"
APPEND_ONLY = "fsync each second, 1 copy"
MEMORY = "memory only, 1 copy"

CATALOG = {
    "tiflow-jobs": Entry("tiflow jobs", "tiflow:Jobs", REPLICATED, "Defaults. One `start_map` job per batch."),
    "tiflow-pool": Entry(
        "tiflow pool",
        "tiflow:Pool",
        REPLICATED,
        "Defaults. `client.executor()`, one `submit` per task. Concurrent clients share the pool.",
    ),
    "gearman": Entry(
        "Gearman",
        "gearman:Gearman",
        MEMORY,
        "`--threads=0`, foreground jobs, and a minimal Python client and worker that pipeline their requests.",
        "gearman",
        "gearman-job-server",
    ),
    "ray": Entry(
        "Ray",
        "ray:Ray",
        MEMORY,
        "One node, no dashboard, no log forwarding. Concurrent clients share the driver. The killed worker is a "
        "process whose node survives. The killed scheduler is the GCS, which is not restarted: its state is gone. "
        "Tasks that were submitted before can finish without it.",
        "ray",
    ),
    "dask": Entry(
        "Dask",
        "dask:Dask",
        MEMORY,
        "`worker-saturation=inf`, `map`, no nanny, dashboard or profiler. Workers are restarted with the scheduler.",
        "dask",
    ),
    "celery": Entry(
        "Celery",
        "celery:Celery",
        APPEND_ONLY,
        "Redis with `appendonly`, hiredis, solo pool, unlimited prefetch, `acks_late`, a visibility timeout of 5 s "
        "that is checked each second (a longer task would run twice), no gossip, mingle or heartbeat.",
        "celery",
        "redis-server",
    ),
    "dramatiq": Entry(
        "Dramatiq",
        "dramatiq:Dramatiq",
        APPEND_ONLY,
        "Redis with `appendonly`, hiredis, a prefetch of 200, a heartbeat timeout of 5 s that each fetch checks.",
        "dramatiq",
        "redis-server",
    ),
}
