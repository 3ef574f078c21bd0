"""Benchmark of the job type `replicate`: its copy beside `mysqldump | mysql`, its check, and changes per second.

Both copy between the same servers, over TCP, in turns. The exit code is 1 if a goal was missed or a copy differs.
"""

import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from statistics import median

import click

from bench.processes import cpu_s
from packages.replicate.tests.system import tables
from packages.replicate.tests.system.compare import differences
from packages.replicate.tests.system.job import Job, check_problems
from packages.replicate.tests.system.lag import read_beat, write_beat
from packages.replicate.tests.system.servers import Servers, Session, start_servers, use_server
from tests.support import mysql
from tests.support.cluster import REPOSITORY, Cluster

GOAL_ROWS_PER_S = 5_000
LIMIT_S = 3_600.0


def client_commands() -> tuple[list[str], list[str]]:
    """Return the commands that write and read a dump."""
    if not mysql.MYSQL_ROOT:
        subprocess.run([REPOSITORY / "scripts/mariadb-dump.sh"], check=True)
        return [str(REPOSITORY / ".tools" / "mariadb-dump"), "--no-defaults"], ["mariadb", "--no-defaults"]
    root = Path(mysql.MYSQL_ROOT)
    dump, client = ([*mysql.command_in(root, f"bin/{name}"), "--no-defaults"] for name in ("mysqldump", "mysql"))
    return [*dump, "--set-gtid-purged=OFF"], client


def copy_by_dump(servers: Servers) -> float:
    """Return the seconds that it took."""
    dump, client = client_commands()
    login = ["--host=127.0.0.1", f"--user={mysql.USER}"]
    env = {"MYSQL_PWD": mysql.PASSWORD, "PATH": "/usr/bin:/usr/local/bin"}
    dump += [*login, f"--port={servers.sources[0].server.port}", "--single-transaction", "--databases"]
    started_s = time.monotonic()
    with subprocess.Popen([*dump, *servers.schemas], stdout=subprocess.PIPE, env=env) as writer:
        subprocess.run([*client, *login, f"--port={servers.target.port}"], stdin=writer.stdout, env=env, check=True)
    assert writer.returncode == 0, f"{dump} ended with {writer.returncode}"
    return time.monotonic() - started_s


def copy_by_job(cluster: Cluster, servers: Servers) -> tuple[Job, float]:
    """Return the job, and the seconds from its submission until it only follows."""
    started_s = time.monotonic()
    job = Job(cluster, servers)
    job.wait("the copy", lambda: job.phase() == "following", LIMIT_S)
    return job, time.monotonic() - started_s


def write_backlog(session: Session, changes: tables.Changes, rows: int, per_transaction: int) -> int:
    """Change at least `rows` rows. Return how many. Statements that find no row do not count."""
    # only to save time: the job does not run meanwhile
    session.run("SET GLOBAL sync_binlog = 0, GLOBAL innodb_flush_log_at_trx_commit = 0")
    changed = 0
    while changed < rows:
        sql = ";".join(changes.big_row() for _ in range(max(100, per_transaction)))
        changed += session.run(sql if per_transaction == 1 else f"BEGIN; {sql}; COMMIT")
    session.run("SET GLOBAL sync_binlog = 1, GLOBAL innodb_flush_log_at_trx_commit = 1")
    return changed


def catch_up(job: Job, changes: tables.Changes, rows: int, per_transaction: int) -> float:
    """Let the job apply a backlog, and print the result. Return the rows per second, including the job's start."""
    (source,) = job.servers.sources
    follower = f"follow-{source.id}"
    job.handle.pause()
    job.wait("the pause", lambda: not job.running() and not job.cluster.member_pids(job.handle.id, follower), 60)
    with closing(Session(source.server)) as writer, closing(Session(job.servers.target)) as reader:
        changed = write_backlog(writer, changes, rows, per_transaction)
        beat_s = write_beat(writer, source)
        started_s = time.monotonic()
        job.handle.resume()
        job.wait("the backlog", lambda: read_beat(reader, source) >= beat_s, LIMIT_S, every_s=0.05)
    took_s = time.monotonic() - started_s
    used_s = cpu_s(job.cluster.member_pids(job.handle.id, follower))
    print(
        f"changes, {per_transaction} per transaction: {changed:,} rows in {took_s:.1f} s from the resume, "
        f"{changed / took_s:,.0f} rows/s; follower: {used_s:.1f} s of CPU, {used_s / changed * 1e6:.0f} µs per row"
    )
    return changed / took_s


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--rows", default=10_000_000, type=click.IntRange(10_000), help="Rows of the table.")
@click.option("--server", default="mariadb", type=click.Choice(["mariadb", "mysql"]))
@click.option("--trials", default=2, type=click.IntRange(1), help="Copies by each contender.")
@click.option("--changes", default=200_000, type=click.IntRange(1), help="Rows of each backlog; at most --rows.")
def main(rows: int, server: str, trials: int, changes: int) -> None:
    use_server(server)
    with start_servers(production=True) as servers, Cluster(executors=2, slots=3) as cluster:
        (source,) = servers.sources
        tables.create(source, rows)
        print(f"{source.server.execute('SELECT VERSION()')[0][0]}, {rows:,} rows")
        problems: list[str] = []
        dumps_s, jobs_s, job = [], [], None
        for _ in range(trials):
            if job is not None:
                job.cancel()
            servers.clear_target()
            dumps_s.append(copy_by_dump(servers))
            servers.clear_target()
            job, took_s = copy_by_job(cluster, servers)
            jobs_s.append(took_s)
            print(f"copy: dump {dumps_s[-1]:.1f} s, job {took_s:.1f} s")
            problems += differences(servers)
        assert job is not None
        dump_s, job_s = median(dumps_s), median(jobs_s)
        print(
            f"copy, median: dump {rows / dump_s:,.0f} rows/s, job {rows / job_s:,.0f} rows/s ({dump_s / job_s:.2f}x)"
        )
        if job_s > dump_s:
            problems.append("the copy is slower than the dump")

        started_s = time.monotonic()
        problems += check_problems(job.check(LIMIT_S))
        print(f"check: {time.monotonic() - started_s:.1f} s")

        backlog = tables.Changes(source, rows, "bench")
        for per_transaction in 1, 100:
            if catch_up(job, backlog, min(changes, rows), per_transaction) < GOAL_ROWS_PER_S:
                problems.append(f"less than {GOAL_ROWS_PER_S:,} rows/s with {per_transaction} per transaction")
            problems += differences(servers)
        job.cancel()
    print("\n".join(f"FAILED: {problem}" for problem in problems) or "passed")
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
