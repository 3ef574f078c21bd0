"""The rule by which masters and executors judge their disks."""


def is_disk_filling(free_bytes: int, total_bytes: int, reserve_bytes: int) -> bool:
    """Whether a disk needs attention: besides twice its reserve, less than a tenth and less than 10 GiB is free."""
    return free_bytes - 2 * reserve_bytes < min(total_bytes // 10, 10 << 30)
