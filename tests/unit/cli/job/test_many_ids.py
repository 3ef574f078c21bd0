"""Commands that change many jobs by their ids."""

import threading
from types import SimpleNamespace

import pytest

from tiflow.cli.job import selection
from tiflow.cli.job.selection import AT_ONCE
from tiflow.cli.main import main
from tiflow.errors import NotFound, Unavailable
from tiflow.views.records import JobInfo

IDS = [f"mail-{number}" for number in range(3 * AT_ONCE)]


def run(command: str, errors: dict[str, Exception], monkeypatch: pytest.MonkeyPatch) -> tuple[int, int]:
    """Return the exit code and the number of commits, each of which waits for AT_ONCE requests."""
    commits = []
    commit = threading.Barrier(AT_ONCE, lambda: commits.append(1), timeout=20)

    def job(id: str, uid: int) -> object:
        def change(**_: object) -> JobInfo:
            commit.wait()
            if id in errors:
                raise errors[id]
            return JobInfo(id=id, state="canceled")

        return SimpleNamespace(cancel=change, pause=change)

    monkeypatch.setattr(selection, "connect", lambda: SimpleNamespace(job=job))
    monkeypatch.setattr("tiflow.cli.main.refuse_pickles", lambda: None)  # that would last for the whole process
    return main(["job", command, *IDS]), len(commits)


@pytest.mark.parametrize("command", ["cancel", "pause"])
def test_requests_share_commits_and_the_output_keeps_its_order(command: str, monkeypatch, capsys):
    assert run(command, {"mail-5": NotFound("no mail-5")}, monkeypatch) == (NotFound.exit_code, 3)

    out, err = capsys.readouterr()
    assert [line.split()[1] for line in out.splitlines()] == [id for id in IDS if id != "mail-5"]
    assert "no mail-5" in err


def test_an_outage_stops_the_command_and_says_where_to_continue(monkeypatch, capsys):
    assert run("cancel", {"mail-20": Unavailable("no leader")}, monkeypatch) == (Unavailable.exit_code, 2)

    assert "no leader; repeat the command for mail-20 and the names after it" in capsys.readouterr().err
