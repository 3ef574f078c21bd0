"""`tiflow job signal`."""

from typing import Any

import click
from msgspec import DecodeError, json

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import JOB
from tiflow.cli.common.output import print_outcome
from tiflow.cli.job.records import AnsweredRequest, SentSignal
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.python.encoding import NoJson, decode_plain


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.argument("name")
@click.argument("text", required=False, metavar="[VALUE]")
@click.option("--key", metavar="KEY", help="Idempotency key: a workflow ignores repeats with the same NAME and KEY.")
@click.option("--ask", is_flag=True, help="Wait for the reply of tiflow.request(NAME), and print it as JSON.")
def signal(job_id: str, name: str, text: str | None, key: str | None, ask: bool) -> None:
    """Send a signal to a workflow.

    A workflow receives VALUE from tiflow.signal(NAME), now or later. VALUE is parsed as JSON, or else taken as a
    string. It defaults to null.

    \b
    Examples:
      tiflow job signal order-42 approved '{"by": "ada"}'
      tiflow job signal order-42 paid 1999 --key payment-7
      tiflow job signal order-42 coupon XMAS --ask
    """
    value = None if text is None else parse_value(text)
    job = connect().job(job_id)
    if not ask:
        job.signal(name, value, key=key)
        print_outcome(SentSignal(job_id, name), f"sent signal {name} to job {job_id}")
        return
    try:
        reply = decode_plain(job._request(name, value, key, None).wait())
    except NoJson as error:
        raise FailedPrecondition(f"the reply has no JSON form: {error}; use Job.ask in Python") from None
    print_outcome(AnsweredRequest(job_id, name, reply), json.encode(reply).decode())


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
