"""The part of `Client` that its jobs and sub-clients use."""

import random
from typing import TYPE_CHECKING

from tiflow.base.clock import Clock
from tiflow.client.job_waiter import JobWaiter
from tiflow.rpc.to_executors import ExecutorChannels
from tiflow.rpc.to_masters import MasterChannel

if TYPE_CHECKING:
    from tiflow.client.shipping.blobs import Blobs
    from tiflow.client.shipping.uploads import Upload


class BaseClient:
    """The channels of a client. `Client` sets the attributes."""

    project: str
    _masters: MasterChannel
    _executors: ExecutorChannels
    _job_waiter: JobWaiter
    _has_same_python: bool
    _rng: random.Random
    _clock: Clock

    @property
    def _blobs(self) -> "Blobs":
        from tiflow.client.shipping.blobs import Blobs  # most commands do not need it

        if "_own_blobs" not in vars(self):
            vars(self).setdefault("_own_blobs", Blobs(self._masters, self._executors))  # the first thread wins
        blobs: Blobs = vars(self)["_own_blobs"]
        return blobs

    def _new_upload(self, project: str, *, dry_run: bool = False) -> "Upload":
        from tiflow.client.shipping.uploads import Upload

        return Upload(self._blobs, project, dry_run=dry_run)
