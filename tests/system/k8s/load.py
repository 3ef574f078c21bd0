"""Jobs whose tasks report their start and their end to a web server, the witness.

The log of the witness shows how often each task ran, independently of what tiflow reports.
"""

import json
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tests.system.deploy.engine import Failed, log
from tests.system.deploy.pods import until
from tests.system.k8s.release import MASTERS, TIMEOUT, WAIT_S, Release

WITNESS: Final = "witness"  #: name of the pod and of its Service
LOAD_TASKS: Final = 600


def start_witness(release: Release) -> None:
    """Start the witness, from the image of the masters. It is not part of the release, and survives its removal."""
    master = release.pods()[f"{MASTERS}-0"]["spec"]
    overrides = json.dumps({"spec": {"imagePullSecrets": master.get("imagePullSecrets", [])}})
    options = (f"--image={master['containers'][0]['image']}", f"--overrides={overrides}", "--port=8000", "--expose")
    release.kubectl("run", WITNESS, *options, "--command", "--", "python3", "-m", "http.server", "--directory=/tmp")
    release.kubectl("wait", "--for=condition=Ready", f"pod/{WITNESS}", TIMEOUT)
    until(
        "the Service of the witness", lambda: release.kubectl("exec", WITNESS, "--", "curl", "-s", f"{WITNESS}:8000")
    )


class Job:
    """A job whose tasks run `while_held` between their start and their end, until `finish` is called."""

    def __init__(self, release: Release, id: str, count: int, while_held: str, settings: str = "") -> None:
        """`while_held`: shell commands, in which `released` succeeds after `finish`. `settings`: TOML of the job."""
        self._release, self._id, self._count = release, id, count
        url = f"{WITNESS}:8000/{id}"
        start, end = (f"curl -s '{url}?{kind}={{index}}'" for kind in ("start", "end"))
        script = f"released() (curl -sf {url}); {start}; {while_held}; {end}"
        # with more than one attempt, an interrupted task would run again
        job = f'id = "{id}"\nargv = {json.dumps(["sh", "-c", script])}\ncount = {count}\nretries = 2'
        release.tiflow("job", "run", "-d", "/dev/stdin", input=f"{job}\n{settings}")

    def marks(self, kind: str) -> Counter[int]:
        """Return how often each task has reported its `start` or its `end`."""
        return Counter(
            map(int, re.findall(rf"GET /{self._id}\?{kind}=(\d+) ", self._release.kubectl("logs", WITNESS)))
        )

    def wait_for_starts(self, count: int) -> None:
        until(f"{count} started tasks of job {self._id}", lambda: len(self.marks("start")) >= count, WAIT_S)

    def release_tasks(self) -> None:
        self._release.kubectl("exec", WITNESS, "--", "touch", f"/tmp/{self._id}")

    def finish(self) -> None:
        """Let the job end. Raises Failed unless it succeeds, and each task has started once and ended once."""
        self.release_tasks()
        until(f"the end of job {self._id}", self._ended, WAIT_S)
        if (state := self._release.tiflow("job", "get", self._id)["state"]) != "succeeded":
            raise Failed(f"job {self._id} is {state}, expected succeeded")
        for kind in ("start", "end"):
            marks = self.marks(kind)
            if wrong := {index: marks[index] for index in range(self._count) if marks[index] != 1}:
                raise Failed(f"job {self._id}: each task must {kind} once; got these counts by task: {wrong}")
        log(f"job {self._id}: each of {self._count} tasks started once and ended once")

    def _ended(self) -> bool:
        return bool(self._release.tiflow("job", "get", self._id)["ended_at_ms"])


@contextmanager
def under_load(release: Release, id: str) -> Iterator[None]:
    """Keep all slots busy during the block. Raises Failed if a task is lost or runs twice."""
    # later tasks take longer, so that the job outlasts the block on a slow machine, too
    job = Job(release, id, LOAD_TASKS, "released || sleep $((1 + {index} / 20))")
    job.wait_for_starts(1)
    yield
    if len(job.marks("end")) == LOAD_TASKS:
        raise Failed(f"job {id} ended too early to be a load")
    job.finish()
