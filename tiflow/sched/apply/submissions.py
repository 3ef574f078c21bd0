"""Recognizes a repeated submission after its job has left the state, in bounded memory.

A token consists of a client id and a sequence number. Each client submits one job at a time, so only its newest
submission can be repeated, and only that submission is stored. A token of any other form counts as a client with a
single submission.

The token of a request with an idempotency key has the key in place of the client, and a digest of the request in
place of the number. Such a client also has a single submission, so another number means that the key was reused.

Source: Ongaro, "Consensus: Bridging Theory and Practice" (2014), section 6.3.
"""

import re

from tiflow.errors import FailedPrecondition
from tiflow.sched.state.model import Submission
from tiflow.sched.state.tables import Tables
from tiflow.spec import names
from tiflow.spec.keys import key_was_reused
from tiflow.spec.model import Millis

#: see `ids.submission_token` for "#", and `web.route.Call.submission_token` for "="
_NUMBERED = re.compile(r"([0-9a-f]{32})[#=]([0-9]{1,15})")


def parse_token(token: str, job_id: str) -> tuple[str, int]:
    """Return the client and the sequence number. Clients are scoped to the project of the job, so that one project
    cannot make another project's submissions look repeated or outdated."""
    found = _NUMBERED.fullmatch(token)
    client, number = (found[1], int(found[2])) if found else (token, 0)
    return names.key_of(names.project_in(job_id), client), number


def repeated(state: Tables, job_id: str, token: str, token_at_ms: Millis, *, any_id: bool) -> Submission | None:
    """Return the earlier submission of this job with this token, or None if there was none. Set `any_id` if the
    leader chooses the job id, which may then differ between repeats.

    Raises:
        FailedPrecondition: There may have been an earlier submission, but the state no longer remembers it; or
            the idempotency key belongs to a different request.
    """
    client, number = parse_token(token, job_id)
    known = state.submissions.get(client)
    if known is not None and known.number == number and (any_id or known.id == job_id):
        return known
    if known is not None and known.number != number and "=" in token:
        raise key_was_reused(known.joined_id or known.id)
    if known is not None and number < known.number:
        raise FailedPrecondition(f"job {job_id}: the request is outdated; its client has submitted a newer job since")
    is_next = known is not None and number > known.number
    if not is_next and token_at_ms < state.submissions_from_ms:
        raise FailedPrecondition(
            f"job {job_id}: its token is {(state.now_ms - token_at_ms) // 1_000} s old, and more than "
            f"{state.bounds.clients_max} other clients have submitted jobs in that time, so it may have run already; "
            "check that the clocks of client and masters agree"
        )
    return None
