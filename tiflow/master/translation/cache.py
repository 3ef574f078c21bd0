"""A cache for values that are derived from what clients send, and whose sizes clients therefore control."""

from typing import Generic, TypeVar

Key = TypeVar("Key")
Value = TypeVar("Value")
ENTRY_BYTES = 2_000  #: about what the objects of an entry take besides its data


class Cache(dict[Key, Value], Generic[Key, Value]):
    """A dict of limited size that is emptied when it is full. A read costs no Python call. Threads may share it."""

    def __init__(self, bytes_max: int = 16 << 20) -> None:
        self._bytes_max = bytes_max
        self._size_bytes = 0

    def add(self, key: Key, value: Value, size_bytes: int) -> Value:
        """Store a value, and return it."""
        if self._size_bytes > self._bytes_max:
            self.clear()
            self._size_bytes = 0
        self._size_bytes += ENTRY_BYTES + size_bytes
        self[key] = value
        return value
