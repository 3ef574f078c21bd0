"""The systems that are compared: what they need, how they are set up, and which measurements apply to them."""

from dataclasses import dataclass, field

from bench.peers.measurements import FAULTS, MEASUREMENTS


@dataclass(frozen=True)
class Entry:
    title: str
    storage: str
    settings: str
    #: the names of measurements by adapter (MODULE:CLASS in `systems`). A system has a second adapter if other
    #: settings suit some measurements better.
    trials: dict[str, tuple[str, ...]] = field(kw_only=True)
    environment: str = ""  #: name of a file in requirements/; "": the environment of the project
    debian_package: str = ""
    npm_package: str = ""
    script: str = ""  #: the file that runs the trial; "": the module `trial`
    is_isolated: bool = False  #: whether it gets a network namespace, because no setting keeps it on loopback

    def has(self, measurement: str) -> bool:
        return any(measurement in names for names in self.trials.values())


REPLICATED = "fsync, 3 nodes"
APPEND_ONLY = "fsync each second"
ONE_DISK = "fsync, 1 node"
MEMORY = "memory only"

CALLS = ("call", "threads", "loop")

CATALOG = {
    "tiflow": Entry(
        "tiflow",
        REPLICATED,
        "Defaults, except for `retries=3, backoff=0`. A script defines the task and the workflow, and its threads "
        "share one connection. Started tasks belong to a deployed app, and their outcomes are stored. The two slots "
        "also limit the running workflows.",
        trials={"tiflow:Tiflow": tuple(MEASUREMENTS)},
        script="script/main.py",
    ),
    "floor": Entry(
        "floor",
        REPLICATED,
        "The floor of tiflow's design, which does not compete for the best figure. It uses tiflow's Raft and "
        "archives calls, but has no options, authentication or recovery.",
        trials={"floor.client:Floor": ("call", "threads", "workflow", "start")},
    ),
    "gearman": Entry(
        "Gearman",
        MEMORY,
        "`--threads=0`, and a minimal Python client and worker that pipeline their requests. Started tasks are "
        "background jobs. A node is one process.",
        trials={"gearman:Gearman": ("idle", *CALLS, "map", "start", *FAULTS)},
        environment="gearman",
        debian_package="gearman-job-server",
    ),
    "ray": Entry(
        "Ray",
        MEMORY,
        "One node, no dashboard, no log forwarding. Threads share the driver. The killed node is one of two worker "
        "nodes beside a head. The killed scheduler is the GCS, which is not restarted: its state is gone. Tasks that "
        "were submitted before can finish without it.",
        trials={"ray:Ray": ("idle", *CALLS, "killed_process", "killed_scheduler"), "ray:Nodes": ("killed_node",)},
        environment="ray",
    ),
    "dask": Entry(
        "Dask",
        MEMORY,
        "`worker-saturation=inf`, and no nanny, dashboard or profiler. Tasks are started with `fire_and_forget`, "
        "which waits for no acknowledgment. A node is one process. Workers are restarted with the scheduler.",
        trials={"dask:Dask": ("idle", *CALLS, "map", "start", *FAULTS)},
        environment="dask",
    ),
    "celery": Entry(
        "Celery",
        APPEND_ONLY,
        "Redis with `appendonly`, hiredis, solo pool, unlimited prefetch, `acks_late`, a visibility timeout of 5 s "
        "that is checked each second (a longer task would run twice), no gossip, mingle or heartbeat. Started tasks "
        "store no result. The killed process belongs to a prefork pool with `reject_on_worker_lost`.",
        trials={
            "celery:Celery": ("idle", *CALLS, "start", "killed_node", "killed_scheduler"),
            "celery:Prefork": ("killed_process",),
        },
        environment="celery",
        debian_package="redis-server",
    ),
    "celery-fsync": Entry(
        "Celery, fsync",
        ONE_DISK,
        "`appendfsync always`, and stored results.",
        trials={"celery:Durable": ("start",)},
        environment="celery",
        debian_package="redis-server",
    ),
    "dramatiq": Entry(
        "Dramatiq",
        APPEND_ONLY,
        "Redis with `appendonly`, hiredis, a prefetch of 200, a heartbeat timeout of 5 s that each fetch checks. "
        "Started tasks store no result.",
        trials={"dramatiq:Dramatiq": ("idle", *CALLS, "start", *FAULTS)},
        environment="dramatiq",
        debian_package="redis-server",
    ),
    "dramatiq-fsync": Entry(
        "Dramatiq, fsync",
        ONE_DISK,
        "`appendfsync always`, and stored results.",
        trials={"dramatiq:Durable": ("start",)},
        environment="dramatiq",
        debian_package="redis-server",
    ),
    "restate": Entry(
        "Restate",
        REPLICATED,
        "Three nodes that write each record twice, and one partition instead of 24, which is faster on few cores. "
        "Two Granian servers share a port and run the Python service, with unlimited concurrency. A workflow is a "
        "handler with `ctx.run_typed` steps. Retries begin after 10 ms. The loss of a Restate node is not measured.",
        trials={"restate:Restate": ("idle", "call", "threads", "start", "workflow", "killed_process", "killed_node")},
        environment="restate",
        is_isolated=True,
        npm_package="@restatedev/restate-server-linux-{architecture}@1.8.1",
    ),
    "dbos": Entry(
        "DBOS",
        ONE_DISK,
        "PostgreSQL with its defaults. Workflows run in the client's own process. Calls and started tasks go through "
        "a queue to two workers with unlimited concurrency; only for these rows, it polls every 10 ms instead of "
        "every second. Faults are not measured, because moving work to another process needs DBOS Conductor.",
        trials={"dbos:Dbos": ("idle", "workflow"), "dbos:FastPolling": (*CALLS, "start")},
        environment="dbos",
        debian_package="postgresql",
    ),
    "hyperqueue": Entry(
        "HyperQueue",
        MEMORY,
        "The `LocalCluster` of its Python package, without a journal. The output of commands is discarded. The "
        "server and both workers share one process, so faults are not measured. It has no warm Python workers.",
        trials={"hyperqueue:HyperQueue": ("idle", "command")},
        environment="hyperqueue",
        is_isolated=True,
    ),
}
