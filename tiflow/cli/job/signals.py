"""`tiflow job signal`."""

import sys
from typing import Any

import click
from msgspec import DecodeError, json

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import JOB
from tiflow.cli.common.options import given
from tiflow.cli.common.output import byte_printer, print_data, print_error, print_outcome
from tiflow.cli.job.records import SentSignal
from tiflow.errors import InvalidArgument


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.argument("name")
@click.argument("text", required=False, metavar="[VALUE]")
@click.option("--key", metavar="KEY", help="Idempotency key: a workflow ignores repeats with the same NAME and KEY.")
def signal(job_id: str, name: str, text: str | None, key: str | None) -> int:
    """Send a signal to a workflow, or a request to a long-running job.

    A workflow receives VALUE from tiflow.signal(NAME), now or later. VALUE is parsed as JSON, or else taken as a
    string. It defaults to null.

    For a long-running job, NAME is a route of the job master, or workers/WORKER/ROUTE. The request is a POST if you
    pass a VALUE, and a GET otherwise. The response is printed, and the exit code is 1 if it has an error status.

    \b
    Examples:
      tiflow job signal order-42 approved '{"by": "ada"}'
      tiflow job signal order-42 paid 1999 --key payment-7
      tiflow job signal mirror progress
    """
    value = None if text is None else parse_value(text)
    job = connect().job(job_id)
    if not job.info().long_running:
        job.signal(name, value, key=key)
        print_outcome(SentSignal(job_id, name), f"sent signal {name} to job {job_id}")
        return 0
    if key is not None:
        raise InvalidArgument(f"--key is only supported for workflows, and {job_id} is a long-running job")
    if text is not None and value is None:
        raise InvalidArgument("VALUE = null: cannot be sent to a long-running job; send {} instead")
    reply = job.ask(name, post=value)
    if given().format in ("json", "jsonl", "yaml"):
        print_data(reply)
    elif sys.stdout.isatty():
        byte_printer(sys.stdout)(reply.body.removesuffix(b"\n") + b"\n")
    else:
        byte_printer(sys.stdout)(reply.body)
    if reply.status >= 400:
        print_error(f"the answer to {name} has the status {reply.status}")
        return 1
    return 0


def parse_value(text: str) -> Any:
    """Parse a command-line value as JSON, or else return the string itself."""
    try:
        return json.decode(text)
    except (DecodeError, RecursionError) as error:
        if text.startswith(("{", "[", '"')):  # most likely a mistake, such as quotes that the shell has removed
            raise InvalidArgument(
                f"{text:.80}: is not valid JSON ({error}); quote it for the shell, as in '{{\"a\": 1}}'"
            ) from None
        return text
