"""List the benchmarks, or run one: `python -m bench [NAME [ARGUMENT ...]]`."""

import os
import sys

BENCHMARKS = {
    "speed": "latency and throughput of a cluster; --against COMMIT compares two versions",
    "calls": "the Python function calls that one submit, start or workflow costs in each process",
    "peers": "latency, throughput, CPU time and recovery, compared with Celery, Ray, Restate and others",
    "production": "realistic tasks, disks and networks, compared with the previous release, Celery and Restate",
    "sustained": "ten minutes at the full rate of `start`, with TLS and archiving",
    "warm": "the first call of an app after five idle minutes, compared with Celery",
    "failover": "how long a killed leader or executor delays tasks",
    "scale": "masters with up to a million jobs and 1,000 executors",
    "backlog": "200,000 waiting calls: memory, idle CPU, deploys, draining, restarts, and a starved leader",
    "bulk": "canceling 100,000 jobs, compared with starting them from ten processes",
    "raft": "consensus compared with etcd: commits, failover, large snapshots",
    "access": "the cost of authentication and authorization per call",
    "web": "the REST API, metrics and the dashboard",
    "cli": "the CPU time of each command",
    "data": "an array of 1 GiB for 100 tasks, large arguments, and 10,000,000 items",
    "durable": "workflows: timed steps, busy slots and waits, compared with targets and the previous release",
    "durable.costs": "workflows: steps per second, replays, and the memory of waiting workflows",
    "async_calls": "10,000 async calls that share four worker processes",
}


def main(args: list[str]) -> None:
    if not args or args[0] in ("-h", "--help"):
        print('Usage: make bench NAME=name [ARGS="arguments"]\n')
        for name, summary in BENCHMARKS.items():
            print(f"  {name:13} {summary}")
        return
    name, *arguments = args
    if name not in BENCHMARKS:
        sys.exit(f"There is no benchmark {name!r}. Choose from: {', '.join(BENCHMARKS)}")
    os.execv(sys.executable, [sys.executable, "-m", f"bench.{name}", *arguments])


if __name__ == "__main__":
    main(sys.argv[1:])
