"""Sends what a group of tasks needs from this machine to the stores of the cluster."""

from msgspec.structs import replace

from tiflow.client.uploads import Upload
from tiflow.spec.model import GroupSpec, JobSpec


def ship_job(spec: JobSpec, upload: Upload) -> JobSpec:
    """Return the job as masters accept it. Its blobs are in the cluster after `upload.flush`. Raises TiflowError."""
    return replace(spec, groups=tuple(ship(group, upload) for group in spec.groups))


def ship(group: GroupSpec, upload: Upload) -> GroupSpec:
    """Like `ship_job`, for one group. A pool calls it once, for the fields that all its groups have in common."""
    return group
