"""Completes a job's retry policies before the job is proposed. The log then contains the whole policy, so masters
of different releases still apply the job in the same way."""

from msgspec.structs import replace

from tiflow.spec.follow_ups import changed
from tiflow.spec.model import DEFAULT_RETRY, DURABLE_RETRY, JobSpec
from tiflow.spec.rules import Length


def with_retry_policy(spec: JobSpec) -> JobSpec:
    """Return the spec and its follow-ups with defaults for the parts of their retry policies that are not set."""
    return changed(spec, _complete)


def _complete(spec: JobSpec) -> JobSpec:
    Length(0, 1).check("groups", spec.groups)  # before each of them is copied
    defaults = DURABLE_RETRY if spec.durable else DEFAULT_RETRY
    groups = [replace(group, retry=group.retry.with_defaults(defaults)) for group in spec.groups]
    return replace(spec, groups=tuple(groups))
