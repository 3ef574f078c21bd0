"""`tiflow job results --step`: the whole result or arguments of a step."""

from msgspec import json

from tiflow.cli.common.connection import connect
from tiflow.cli.common.output import echo, note, print_data
from tiflow.cli.job.records import StepValueRecord
from tiflow.client.jobs.step_values import whole_value
from tiflow.errors import Unavailable

WAIT_S = 120.0


def print_step_value(job_id: str, number: int, *, arguments: bool) -> None:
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
