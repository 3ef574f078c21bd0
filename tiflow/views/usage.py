"""The records that describe the resource usage of running tasks. The rules of `views` apply."""

from msgspec import Struct

ATTEMPTS_MAX = 1_000  #: entries in a sample of one executor
SAMPLE_AGE_S_MAX = 60.0  #: the leader does not show older samples


class Usage(Struct, frozen=True):
    """The current resource usage of running tasks, including their child processes, and the amounts they requested.

    Async calls that share a process each get an equal share of all four amounts.
    """

    cpu_cores: float = 0.0  #: cores in use, on average over the last few seconds
    memory_bytes: int = 0  #: resident memory. Shared memory is divided equally among the processes that share it
    requested_cpu_cores: float = 0.0  #: value of the option `cpu`; 0 if it is not set
    requested_memory_bytes: int = 0  #: value of the option `memory`; 0 if it is not set
    tasks: int = 0  #: number of tasks that these amounts cover
    gpus: tuple[str, ...] = ()  #: the devices of a single task, as in `GpuUsage.device`; empty in sums

    def __add__(self, other: "Usage") -> "Usage":
        return Usage(
            round(self.cpu_cores + other.cpu_cores, 6),
            self.memory_bytes + other.memory_bytes,
            round(self.requested_cpu_cores + other.requested_cpu_cores, 6),
            self.requested_memory_bytes + other.requested_memory_bytes,
            self.tasks + other.tasks,
        )


class GpuUsage(Struct, frozen=True):
    """One GPU of an executor. The measurements come from NVML and include all processes; None means unknown."""

    device: str  #: number or UUID of the device, as in CUDA_VISIBLE_DEVICES
    requested: int  #: thousandths of the device that are assigned to running tasks
    model: str = ""  #: model name of the device; "" if unknown
    busy_percent: int | None = None  #: percentage of the last second during which the device was busy
    memory_bytes: int | None = None  #: memory of the device that is in use
    memory_total_bytes: int | None = None  #: total memory of the device
