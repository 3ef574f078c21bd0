"""`tiflow job step`: the whole result or arguments of a step."""

import click
from msgspec import json

from tiflow.cli.common.command import command
from tiflow.cli.common.connection import connect
from tiflow.cli.common.names import JOB
from tiflow.cli.common.output import echo, note, print_data
from tiflow.cli.job.records import StepValueRecord
from tiflow.client.jobs.step_values import whole_value
from tiflow.errors import Unavailable

WAIT_S = 120.0


@command(reads=True)
@click.argument("job_id", metavar="ID", type=JOB)
@click.argument("number", type=click.IntRange(1, 1 << 32))
@click.option("--arguments", is_flag=True, help="Print the arguments instead, which come from a replay.")
def step(job_id: str, number: int, arguments: bool) -> None:
    """Print the whole result of a step of a workflow as JSON, with secrets masked.

    `tiflow job get` shows the numbers of the steps. Dataclasses and pydantic models become objects whose key "$type"
    names their class. Python objects and arguments are converted by an executor, which needs the role caller, and
    runs no step. With --json, the key "value" has the value.

    \b
    Examples:
      tiflow job step chat-7 3
      tiflow job step chat-7 3 --arguments | jq .messages
    """
    client = connect()
    job = client.job(job_id)
    try:
        whole = whole_value(client, job.id, job.uid, number, WAIT_S, is_arguments=arguments)
    except TimeoutError as error:
        raise Unavailable(str(error)) from None
    if whole.unchecked:
        note(f"these arguments are unchecked, and may differ from what was sent: {', '.join(whole.unchecked)}")
    if not print_data(StepValueRecord(json.decode(whole.json), whole.unchecked), [number]):
        echo(json.format(whole.json).decode(), indent=0)
