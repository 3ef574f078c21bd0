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
from tiflow.rpc.api.workflows import GetSignalTypes
from tiflow.rpc.pending import finish
from tiflow.spec.steps import declared_signal
from tiflow.views.apps import ParameterInfo

_PYTHON_WORDS = {"True": "true", "False": "false", "None": "null"}


@command()
@click.argument("job_id", metavar="ID", type=JOB)
@click.argument("name")
@click.argument("text", required=False, metavar="[VALUE]")
@click.option("--key", metavar="KEY", help="Idempotency key: a workflow ignores repeats with the same NAME and KEY.")
@click.option("--ask", is_flag=True, help="Wait for the reply of tiflow.request(NAME), and print it as JSON.")
def signal(job_id: str, name: str, text: str | None, key: str | None, ask: bool) -> None:
    """Send a signal to a workflow.

    A workflow receives VALUE from tiflow.signal(NAME), now or later. VALUE is parsed as JSON, or else taken as a
    string. It defaults to null. If the app declares NAME with tiflow.Signal, VALUE must fit that type.

    \b
    Examples:
      tiflow job signal order-42 approved '{"by": "ada"}'
      tiflow job signal order-42 paid 1999 --key payment-7
      tiflow job signal order-42 coupon XMAS --ask
    """
    client = connect()
    job = client.job(job_id)
    value = None
    if text is not None:
        types = client.services.masters.call(GetSignalTypes(job.id, job.uid))
        value = parse_value(text, declared_signal(name, {one.name: one.value for one in types.signals}))
    if not ask:
        job.signal(name, value, key=key)
        print_outcome(SentSignal(job_id, name), f"sent signal {name} to job {job_id}")
        return
    try:
        reply = decode_plain(finish(job._ask(name, value, key, None)))
    except NoJson as error:
        raise FailedPrecondition(f"the reply has no JSON form: {error}; use Job.ask in Python") from None
    print_outcome(AnsweredRequest(job_id, name, reply), json.encode(reply).decode())


def _is_string(text: str, declared: ParameterInfo) -> bool:
    """Whether the type of a signal needs a word as it was typed, even if the word is valid JSON, such as 1.10."""
    if text.startswith('"') or (text == "null" and declared.takes_none):
        return False
    return declared.type in ("str", "path", "decimal") or f'"{text}"' in declared.choices


def parse_value(text: str, declared: ParameterInfo | None) -> Any:
    """Parse a command-line value as JSON, or else return the string itself. Raises InvalidArgument."""
    if declared is not None and _is_string(text, declared):
        return text
    if text in _PYTHON_WORDS:
        raise InvalidArgument(
            f"VALUE = {text}: is not JSON; write {_PYTHON_WORDS[text]}, or '\"{text}\"' for a string"
        )
    try:
        return json.decode(text)
    except (DecodeError, RecursionError) as error:
        if text.startswith(("{", "[", '"')):  # most likely a mistake, such as quotes that the shell has removed
            raise InvalidArgument(
                f"{text:.80}: is not valid JSON ({error}); quote it for the shell, as in '{{\"a\": 1}}'"
            ) from None
        return text
