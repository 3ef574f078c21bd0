"""A bound executor refuses a data directory or a store that may have the data of other projects."""

from contextlib import nullcontext
from pathlib import Path

import pytest
from msgspec.structs import replace

from tiflow.config.executor import ExecutorConfig
from tiflow.errors import FailedPrecondition
from tiflow.exec.data.binding import Binding, claim

CONFIG = ExecutorConfig()


def bound(projects: str, token: str = "first", at_ms: int = 1) -> Binding:
    """Each letter is a project."""
    return Binding(frozenset(projects), token, at_ms)


@pytest.mark.parametrize("trace", ["histories.json", "public/blobs/b.0.0", "results/7"])
@pytest.mark.parametrize(
    ("lives", "is_refused"),
    [
        pytest.param([bound("a"), bound("a", "second")], False, id="same"),
        pytest.param([bound("a"), bound("ab", "second")], False, id="wider"),
        pytest.param([bound("a"), Binding()], False, id="unbound"),
        pytest.param([bound("ab"), bound("a"), bound("a")], False, id="renewed after a deletion"),
        pytest.param([bound("ab"), bound("a", "second")], True, id="narrower"),
        pytest.param([bound("ab", "", 0), bound("a", "", 0)], True, id="narrower, from cert issue"),
        pytest.param([bound("b"), bound("a")], True, id="other"),
        pytest.param([bound("a"), bound("a", at_ms=9)], True, id="namesake"),
        pytest.param([Binding(), bound("a")], True, id="was unbound"),
        pytest.param([bound("a"), Binding(), bound("a")], True, id="was unbound in between"),
    ],
)
def test_a_used_directory_keeps_its_binding(tmp_path: Path, trace: str, lives: list[Binding], is_refused: bool):
    for binding in (bound("z"), *lives[:-1]):  # the first never joins
        claim(CONFIG, str(tmp_path), binding)
    (tmp_path / trace).mkdir(parents=True)

    for _ in range(2):
        with pytest.raises(FailedPrecondition, match="empty the directory") if is_refused else nullcontext():
            claim(CONFIG, str(tmp_path), lives[-1])


def test_only_an_unbound_executor_may_use_the_shared_store(tmp_path: Path):
    config = replace(CONFIG, results=replace(CONFIG.results, store=f"file://{tmp_path}/store"))
    claim(config, str(tmp_path), Binding())

    with pytest.raises(FailedPrecondition, match=r"remove results\.store"):
        claim(config, str(tmp_path), bound("a"))
