"""Records the pickles and digests of `standard_values` in one Python, and checks them in another.

    python -m tests.support.python_records record FILE
    python -m tests.support.python_records check FILE...

Release 0.3.0 can run `record` and `load`.
"""

import gzip
import pickle
import sys
import warnings
from pathlib import Path
from typing import Any

from tests.support.standard_values import content, errors, values
from tiflow.errors import FailedPrecondition
from tiflow.python import calls
from tiflow.python.pickling import digests, exact_digests, pickler
from tiflow.python.pickling.versions import PYTHON
from tiflow.python.raised import Raised


def code() -> dict[str, Any]:
    class Local(Exception):
        pass

    return {"closure": lambda: 1, "class": Local}


def record(file: Path) -> None:
    pickles = {name: pickler.dumps(value) for name, value in (values() | errors()).items()}
    recorded = {
        "python": PYTHON,
        "has_marks": hasattr(exact_digests, "earlier_digests"),
        "arguments": pickles,
        "results": {name: calls.encode(value) for name, value in values().items()},
        "raised": {name: Raised.capture(error).encode() for name, error in errors().items()},
        "code": {name: calls.encode(value) for name, value in code().items()},
        "raised_code": Raised.capture(code()["class"]()).encode(),
        "ids": {name: exact_digests.exact_digest(value) for name, value in values().items()},
        "steps": {},
    }
    for name, pickled in pickles.items():
        digest = digests.Digest.reliable(pickle.loads(pickled))
        recorded["steps"][name] = digest.number, digest.uncompared
    file.write_bytes(gzip.compress(pickle.dumps(recorded, 4), mtime=0))


def read(file: Path) -> Any:
    return pickle.loads(gzip.decompress(file.read_bytes()))


def load(file: Path) -> None:
    recorded = read(file)
    for name, value in values().items():
        assert content(pickle.loads(recorded["arguments"][name])) == content(value), name
        assert content(calls.decode(recorded["results"][name])) == content(value), name
    for name, error in errors().items():
        assert content(Raised.decode(recorded["raised"][name]).load()) == content(error), name
    if recorded["python"] == PYTHON:
        assert all(calls.decode(data)() for data in recorded["code"].values())


def check(file: Path) -> None:
    recorded = read(file)
    if "3.11.2" in file.name:  # only this release itself knows the names under which it has pickled these members
        del recorded["ids"]["flag"], recorded["ids"]["pattern-flags"], recorded["ids"]["renamed-status"]
    if "3.11.2" in file.name or sys.version_info < (3, 11, 7):  # later patches pickle these differently
        del recorded["ids"]["signal"], recorded["ids"]["ipv6"], recorded["steps"]["ipv6"]
    _check_ids(recorded)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Free-form arguments for TOMLDecodeError")
        if recorded["has_marks"] or recorded["python"] <= PYTHON:  # the pickles of 0.3 may need a newer Python
            load(file)
            _check_steps(recorded)
    if recorded["has_marks"] and recorded["python"] != PYTHON:
        _check_code_is_refused(recorded)


def _check_ids(recorded: Any) -> None:
    for name, value in values().items():
        if name not in recorded["ids"] or (name == "union" and recorded["python"] != PYTHON):
            continue
        digest = exact_digests.exact_digest(value)
        accepted = {digest}
        if not recorded["has_marks"]:
            if name == "joined-path" and PYTHON < "3.13" <= recorded["python"]:  # it depends on how it was joined
                continue
            accepted |= exact_digests.earlier_digests(value, digest)
        assert digest, name
        assert recorded["ids"][name] in accepted, name


def _check_steps(recorded: Any) -> None:
    for name, (number, skipped) in recorded["steps"].items():
        value = pickle.loads(recorded["arguments"][name])
        assert content(pickle.loads(pickler.dumps(value))) == content(value), name
        found = [digests.DigestOfPython(minor, value, skipped, "").number for minor in digests.DigestOfPython.MINORS]
        assert number in found or name == "union", name


def _check_code_is_refused(recorded: Any) -> None:
    texts = [str(Raised.decode(recorded["raised_code"]).load())]
    for data in recorded["code"].values():
        try:
            texts.append(repr(calls.decode(data)))
        except FailedPrecondition as error:
            texts.append(str(error))
    assert all(f"that Python {recorded['python']} has pickled" in text for text in texts), texts


if __name__ == "__main__":
    for argument in sys.argv[2:]:
        print(argument)
        globals()[sys.argv[1]](Path(argument))
