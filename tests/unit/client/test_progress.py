"""Progress of a job on stderr."""

import pytest

from tiflow.client import progress
from tiflow.spec.views import GroupProgress, JobInfo


@pytest.mark.parametrize(
    ("type", "reasons", "line"),
    [
        (
            "replicate",
            ["part failed: KeyError: 'x'; attempt 4 follows"],
            "part failed: KeyError: 'x'; attempt 4 follows",
        ),
        ("replicate", [], "1 running, 1 waiting"),
    ],
)
def test_errors_of_members_are_shown_while_others_run(
    type: str, reasons: list[str], line: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(progress, "LINE_EVERY_S", 0)
    monkeypatch.setattr(progress, "IDLE_S", 0)
    info = JobInfo("j", state="Running", type=type, groups=(GroupProgress("g", total=2, running=1, waiting=1),))

    assert progress.follow([info], lambda: reasons) is info

    assert capsys.readouterr().err == f"Running: {line}\n"
