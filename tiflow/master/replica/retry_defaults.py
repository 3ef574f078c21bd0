"""Completes a job's retry policies before the job is proposed. The log then contains the whole policy, so masters
with different settings still apply the job in the same way."""

from msgspec.structs import replace

from tiflow.spec.follow_ups import changed
from tiflow.spec.model import DEFAULT_RETRY, DURABLE_RETRY, JobSpec, RetryPolicy
from tiflow.spec.rules import Length


def with_retry_policy(spec: JobSpec, configured: RetryPolicy) -> JobSpec:
    """Return the spec and its follow-ups with defaults for the parts of their retry policies that are not set.
    `configured` is the masters' default for job masters."""
    return changed(spec, lambda job: _complete(job, configured))


def _complete(spec: JobSpec, configured: RetryPolicy) -> JobSpec:
    Length(0, 1).check("groups", spec.groups)  # before each of them is copied
    if spec.framework:
        defaults = configured
    elif spec.durable:
        defaults = DURABLE_RETRY
    else:
        defaults = DEFAULT_RETRY
    groups = [replace(group, retry=group.retry.with_defaults(defaults)) for group in spec.groups]
    return replace(spec, groups=tuple(groups))
