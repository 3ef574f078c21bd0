"""What the state knows about archived jobs, so that `apply` and the status never have to read the archive."""

from msgspec import Struct

from tiflow.spec.rules import is_generated_id


class ArchivedJobs(Struct):
    """Counts and ids of the archived jobs. Only `State.commit` writes to this object."""

    counts: dict[str, int] = {}  #: by state; notifications are counted together, under their type
    uids: dict[str, int] = {}  #: by id, oldest first: the newest jobs whose id a user has chosen
    lacks_ids: bool = False  #: whether older ids were dropped from `uids`

    def add(self, job_id: str, uid: int, state: str, ids_max: int) -> None:
        self.counts[state] = self.counts.get(state, 0) + 1
        if not is_generated_id(job_id):
            self.uids[job_id] = uid
        if len(self.uids) > ids_max:
            del self.uids[next(iter(self.uids))]
            self.lacks_ids = True

    def remove(self, job_id: str, uid: int, state: str) -> None:
        count = self.counts.pop(state, 0)
        if count > 1:
            self.counts[state] = count - 1
        if self.uids.get(job_id) == uid:
            del self.uids[job_id]
