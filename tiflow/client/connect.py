"""`tiflow.connect`, and the default client for calls."""

import sys
from collections.abc import Sequence
from contextlib import closing
from datetime import timedelta
from functools import cache
from typing import Any, TypeVar, cast

from tiflow.base.addresses import DEFAULT_ADDRESS
from tiflow.base.arguments import check_type
from tiflow.base.parts import in_lists
from tiflow.client.client import Client
from tiflow.client.connecting import cluster_choice
from tiflow.client.connecting.local_cluster import LocalCluster
from tiflow.client.connection import connections
from tiflow.client.jobs import trust
from tiflow.client.jobs.job import Job
from tiflow.client.jobs.results import JobReader
from tiflow.client.shipping import program  # noqa: F401  it loads the build variables before threads make calls
from tiflow.client.shipping.refs import Ref
from tiflow.client.starting.batches import check_imported
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.python import running
from tiflow.python.runner import refuse_in_workflow
from tiflow.rpc.api.jobs import ENDED_JOBS_MAX, GetResults
from tiflow.rpc.own_task import own_task
from tiflow.rpc.to_masters import TIMEOUT_S

T = TypeVar("T")


_automatic: dict[object, Client] = {}  #: automatically connected clients, by the task in which a call connected them
substitute: Client | None = None  #: in `tiflow.testing.eager`: the client that all code gets instead of its own


def connect(
    address: str | Sequence[str] | None = None,
    *,
    context: str | None = None,
    token: str = "",
    ca_path: str = "",
    cert_path: str = "",
    key_path: str = "",
    local: bool | None = None,
    timeout: float | str | timedelta = TIMEOUT_S,
    pickles: bool | None = None,
) -> Client:
    """Connect to a cluster, and return the client. Tasks and workflows use this cluster from now on.

    Without `address` or `context`, this uses the first of the following that exists:

    1. the cluster of the current connection, if it was given explicitly or started locally;
    2. the configured cluster (TIFLOW_MASTER_ADDRS or a context);
    3. a running `tiflow dev`;
    4. a new cluster, which is started on this machine.

    The connection stays open until its `with` block ends, `Client.close` is called, or the program or task ends. It
    also works in forked child processes.

    Example::

        with tiflow.connect() as client:
            print(square.submit(7).result())

    Args:
        address: One or more masters, as "host:port,host:port" or a list.
        context: Name of a context from `tiflow config set-context`. Its credentials replace the environment variables
            below.
        token: A token from `tiflow token create`. Without a certificate, it defaults to TIFLOW_TOKEN, the file
            named by TIFLOW_TOKEN_FILE (which is set in every task), or ~/.config/tiflow/tokens/HOST:PORT.
        ca_path: PEM file with the certificate authority of a cluster that uses TLS. Default: TIFLOW_CA_PATH, or the
            authority whose fingerprint is in the token.
        cert_path: PEM file with the client's certificate. Default: TIFLOW_CERT_PATH.
        key_path: PEM file with the private key of the certificate. Default: TIFLOW_KEY_PATH.
        local: With True, always start a cluster on this machine. With False, never start one. Closing the connection
            waits for the jobs on a local cluster, and then stops that cluster.
        timeout: Time after which a request fails if no master answers: seconds, "30s" or a timedelta. The default
            of 15 seconds outlasts the restart of a single master. After such a failure, requests fail within two
            seconds until a leader answers again. Waits such as `Job.result`, and the requests of tasks, only log a
            warning after this time.
        pickles: How to load the values of jobs; see `Job.result`. This also applies to ``await job``.

    Raises:
        InvalidArgument: An address or the context is invalid, or the certificates do not match.
        FailedPrecondition: The local cluster did not start.
    """
    refuse_in_workflow()
    check_type("local", local, bool | None)
    check_type("pickles", pickles, bool | None)
    if substitute is not None:
        return substitute
    credentials = {"token": token, "ca_path": ca_path, "cert_path": cert_path, "key_path": key_path}
    named: dict[str, Any] = {key: value for key, value in credentials.items() if value != ""}
    if address is not None:
        named["address"] = address
    if context is not None:
        named["context"] = context
    if local and named:
        raise InvalidArgument(f"local = True: starts a new cluster, so remove {' and '.join(named)}")
    if address is None and context is None and not local:
        named = cluster_choice.inherit(connections.current_arguments(), named)
    cluster = None
    if cluster_choice.needs_local_cluster(named, local=local):
        check_imported()
        cluster = LocalCluster()
        named = {"address": cluster.address}
        if local is None:
            print(
                f"tiflow: no cluster is configured; started one on this machine, {cluster.address}", file=sys.stderr
            )
    client = Client(**named, timeout=timeout, pickles=pickles)
    client._make_current(named, cluster)
    return client


def read_results(jobs: Sequence[tuple[str, int]]) -> list[Any]:
    """Return the results of the jobs among a task's arguments, given their ids and uids; see `pickling.input_jobs`.

    The large results of a map exist only on their executors. The items of lost results run again, and meanwhile the
    task gives up its slot, like any task that waits for a job.
    """
    if substitute is not None:
        return [substitute.job(job_id, uid=uid).result() for job_id, uid in jobs]
    results = []
    with closing(Client()) as client:
        for part in in_lists(jobs, ENDED_JOBS_MAX):
            small = client.services.masters.call(GetResults(tuple(uid for _, uid in part)))
            results += [_result_of(client, job_id, uid, small.get(uid)) for job_id, uid in part]
    return results


def _result_of(client: Client, job_id: str, uid: int, encoded: bytes | None) -> Any:
    if encoded is not None:
        return trust.decode(encoded, None, False)
    job = client.job(job_id, uid=uid)
    return JobReader(client, job.id, uid, rerun_lost=job.info().is_map).result()


def client_of_worker() -> Client:
    """Return the client with which tiflow itself stores the values of the attempts in this process."""
    return substitute or _worker_client()


_worker_client = cache(Client)


def current_client() -> Client:
    """Return the client for a call. Connects if a cluster is configured, but never starts one.

    Raises:
        FailedPrecondition: There is no connection, and no cluster is configured.
    """
    refuse_in_workflow()
    if substitute is not None:
        return substitute
    connection = connections.current()
    if isinstance(connection, Client):
        return connection
    client = _automatic.get(None)
    if (
        client is not None
        and not (client.services.is_closed or client.services.is_on_executor)
        and running.task_spec is None
    ):
        return client  # this process runs no tasks, so there is no need to read the environment
    task = own_task()
    client = _automatic.get(task)
    if client is not None and not client.services.is_closed:
        return client
    check_imported()
    if not cluster_choice.is_configured():
        connection = connections.oldest()
        if connection is not None:
            return cast("Client", connection)
        if not cluster_choice.is_dev_running():
            raise FailedPrecondition(
                f"no cluster is configured, and none answers at {DEFAULT_ADDRESS}; run `tiflow dev`, or if it "
                "already runs on another port, run the `export` command that it has printed. For any other cluster, "
                "set TIFLOW_MASTER_ADDRS or a context. Only tiflow.connect() starts a local cluster. In unit tests, "
                "use tiflow.testing.eager"
            )
    for earlier in _automatic.copy():
        # calls that share a process remove their own clients
        is_of_other_task = earlier != task and not running.is_shared
        if is_of_other_task or (earlier == task and client is not None):
            _automatic.pop(earlier, None)
    client = _automatic.setdefault(task, Client())  # the first thread wins
    if running.shared_call.get() is not None:
        running.at_end_of_task().callback(_automatic.pop, task, None)
    client._close_with_task()
    return client


def job(id: str) -> Job[Any]:
    """Return the job with this id, as `Client.job` does. This uses the same connection as `start`.

    Raises:
        NotFound: The job does not exist.
        FailedPrecondition: No cluster is configured or connected, or the caller is a workflow.
    """
    return current_client().job(id)


async def ajob(id: str) -> Job[Any]:
    """Like `job`, without blocking the event loop."""
    return await current_client().ajob(id)


def put(value: T, *, project: str = "") -> Ref[T]:
    """Store a value in the current cluster, as `Client.put` does."""
    return current_client().put(value, project=project)
