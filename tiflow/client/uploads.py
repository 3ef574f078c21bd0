"""Sends blobs to the cluster, and keeps them there until a job refers to them."""

from tiflow.spec.model import Blob


class Upload:
    """Blobs of one project that belong together. The cluster keeps them as long as this object is open."""

    def add(self, *parts: bytes | memoryview, name: str = "") -> Blob:
        """Add the concatenation of the parts, which may change afterwards. `name` is for progress and errors."""
        raise NotImplementedError

    def add_file(self, path: str, name: str = "") -> Blob:
        """Add the content of a file, which may change afterwards."""
        raise NotImplementedError

    def flush(self) -> None:
        """Wait until all blobs are on two machines."""
        raise NotImplementedError
