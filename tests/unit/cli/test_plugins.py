"""Commands that installed packages add with entry points."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.plugins import write_plugin
from tiflow.cli.main import main

ENTRY_POINTS = """[tiflow.commands]
greet = sample_commands.good:greet
token = sample_commands.good:greet
crash = sample_commands.bad:crash
load = sample_commands.good:load
number = sample_commands.good:NUMBER
"""
GOOD = """
from tiflow.cli.plugin import command, echo, print_data
NUMBER = 1

@command(local=True)
def greet():
    if not print_data({"name": "ada"}):
        echo("hello")
    return 3

@command(local=True)
def load():
    import pickle
    pickle.loads(b"cbuiltins\\nprint\\n(Vloaded\\ntR.")
"""


@pytest.fixture(autouse=True)
def plugins(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    write_plugin(tmp_path, "sample_commands", ENTRY_POINTS, {"good.py": GOOD, "bad.py": "1 / 0"})
    write_plugin(tmp_path, "damaged", "[tiflow.commands]\nno equals sign\n", {})
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in ("sample_commands", "sample_commands.good"):
        sys.modules.pop(name, None)


def test_a_command_of_a_plugin_has_the_usual_options_and_its_exit_code(capsys: pytest.CaptureFixture[str]):
    assert (main(["greet"]), main(["greet", "--json"])) == (3, 3)
    assert capsys.readouterr().out == 'hello\n{"name":"ada"}\n'

    assert main(["gret"]) == 2
    assert "did you mean greet" in capsys.readouterr().err


def test_the_process_of_a_command_cannot_load_a_pickle(tmp_path: Path):
    done = subprocess.run([sys.executable, "-m", "tiflow", "load"], cwd=tmp_path, capture_output=True, text=True)

    assert (done.returncode, done.stdout) == (9, "")
    assert "commands never load pickles" in done.stderr
    assert main(["load"]) == 0, "a program that calls `main` keeps its pickles"


def test_the_help_lists_plugins_without_importing_them(capsys: pytest.CaptureFixture[str]):
    assert main(["--help"]) == 0

    assert "greet About sample_commands." in " ".join(capsys.readouterr().out.split())
    assert "sample_commands" not in sys.modules


def test_a_plugin_cannot_replace_a_command(capsys: pytest.CaptureFixture[str]):
    assert main(["token", "create", "--offline"]) == 0
    assert "tf_" in capsys.readouterr().out


@pytest.mark.parametrize(("name", "cause"), [("crash", "ZeroDivisionError"), ("number", "it is not a click command")])
def test_a_broken_command_is_reported_in_one_line(capsys: pytest.CaptureFixture[str], name: str, cause: str):
    assert main([name]) == 5

    (line,) = capsys.readouterr().err.splitlines()
    assert f"cannot be loaded: {cause}" in line
    assert "upgrade or uninstall" in line


def test_a_built_in_command_does_not_search_for_plugins():
    code = """
import sys
from tiflow.cli.main import main
assert main(['job', '--help']) == 0 and 'importlib.metadata' not in sys.modules
"""

    subprocess.run([sys.executable, "-c", code], check=True)
