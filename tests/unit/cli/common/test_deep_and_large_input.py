"""Input that is too deep or too large is the user's mistake, and not a bug in tiflow."""

import io
from pathlib import Path

import pytest

from tiflow.cli.main import main

LIST, KEY = "[" * 400_000 + "]" * 400_000, ".".join("a" * 20_000)
RUN, DEEP = ["job", "run", "job.toml"], "is nested more than 100 levels deep; flatten it"
CASES = {
    "list": (f"items = {LIST}", RUN, DEEP),
    "key": (f"env.{KEY[:2_999]} = 1", RUN, DEEP),
    "table": (f"[headers.{KEY[:2_999]}]", RUN, DEEP),
    "set value": ("", [*RUN, "--set", f"items={LIST}"], DEEP),
    "set key": ("", [*RUN, "--set", f"env.{KEY}=1"], "each value must be a string"),
    "set unknown key": ("", [*RUN, "--set", f"{KEY}=1"], "unknown key a = "),
    "kwargs": ("", ["deploy", "--function=a/f", "--id=a", "--cron=@daily", f'--kwargs={{"a": {LIST}}}'], "--kwargs"),
    "file": ("#" * (1 << 20), RUN, "job.toml: must have at most 1 MiB"),
    "stdin": ('items-file = "-"', RUN, "stdin: must have at most 1 MiB"),
}


@pytest.mark.parametrize("case", CASES)
def test_the_input_is_refused_briefly(case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys):
    line, words, wanted = CASES[case]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("tiflow.base.user_text.BYTES_MAX", 1 << 20)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"item\n" * 300_000)))
    (tmp_path / "job.toml").write_text(f'argv = ["true"]\n{line}')

    assert main(words) == 2
    error = capsys.readouterr().err
    assert wanted in error
    assert len(error) < 1_000
