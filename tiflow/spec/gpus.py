"""The rules for the resource `gpu`, whose amounts are thousandths of a device."""

from tiflow.spec.field_errors import InvalidField
from tiflow.spec.model import GroupSpec

DEVICE = 1_000  #: the amount of one whole device
DEVICES_MAX = 256  #: per executor
#: the variables that tell NVIDIA's and AMD's libraries which devices a process may use
DEVICE_VARIABLES = ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES")


def check_gpu(group: GroupSpec, at: str) -> None:
    """Raise InvalidField if no devices can match the amount of a group, or if the group chooses devices itself."""
    amount = group.resources.get("gpu", 0)
    if amount > DEVICE and amount % DEVICE:
        reason = "must be a whole number of devices, or a part of one device such as 0.25"
        raise InvalidField(f"{at}gpu", reason, amount / DEVICE)
    if group.gang and amount % DEVICE:  # the parts may fit in sum, but on no device until other members have ended
        raise InvalidField(f"{at}gpu", "must be a whole number of devices in a gang", amount / DEVICE)
    # a task may pass on its whole environment, and the executor then replaces the variables that describe that task
    is_copy = "TIFLOW_JOB_ID" in group.env
    reason = "is set by the executor; remove it, and request devices with the option gpu"
    for name in DEVICE_VARIABLES:
        if name in group.secrets:
            raise InvalidField(f"{at}secrets.{name}", reason)
        if name in group.env and not is_copy and (amount or group.env[name]):
            raise InvalidField(f"{at}env.{name}", reason, group.env[name])
