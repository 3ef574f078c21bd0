"""Warnings, errors and progress lines about `packages`, `working_dir` and `inputs`."""

from pathlib import Path
from unittest.mock import Mock

import pytest

import tiflow
from tiflow.client.display import progress
from tiflow.client.futures.output import ShownOutput
from tiflow.client.shipping import inputs, working_dir
from tiflow.client.shipping.package_files import read_package_files
from tiflow.errors import InvalidArgument
from tiflow.exec.prepare.envs.build import _reason
from tiflow.python.specs import build_task_spec
from tiflow.spec.model import Command
from tiflow.spec.parse import parse_packages
from tiflow.views.records import JobInfo

LOCK = """
[[package]]
name = "my-shop"
source = { virtual = "." }

[package.metadata]
requires-dist = [
    { name = "requests", extras = ["socks"], marker = "python_full_version >= '3.9'", specifier = "==2.*" },
    { name = "six", specifier = ">=1.10,<2" },
    { name = "till", editable = "../till" },
    { name = "toolz", marker = "extra == 'fast'" },
]

[[package]]
name = "six"
"""


@pytest.mark.parametrize("added", ["", "numpy", "six>=3", "six[all]>=1.10,<2", "toolz"])
def test_a_lock_file_that_lacks_a_dependency_gets_a_warning(tmp_path: Path, caplog, added: str):
    needs = ["six < 2, >= 1.10", "Requests[socks]==2.*; python_version > '3.8'", "till>1", *[added] * bool(added)]
    (tmp_path / "pyproject.toml").write_text(f'[project]\nname = "My_Shop"\ndependencies = {needs}')
    (tmp_path / "uv.lock").write_text(LOCK)

    read_package_files(f"{tmp_path}/uv.lock")

    assert [text.partition("requires: ")[2] for text in caplog.messages] == [f"{added}; run `uv lock`"] * bool(added)


def test_credentials_are_sent_only_on_purpose(tmp_path: Path, caplog):
    for name in (".env", ".env.local", ".env.example", ".netrc", "prod.env", "env.py"):
        (tmp_path / name).touch()
    (tmp_path / "account.json").write_text('{\n  "private_key": "-----BEGIN PRIVATE KEY-----"}')

    sent = [one.name for one in working_dir.list_files(str(tmp_path), {".netrc"})]

    assert sent == [".env.example", ".netrc", "env.py"]
    assert "not sent: .env, .env.local, account.json, prod.env;" in caplog.text


def test_a_tilde_is_the_home_directory(tmp_path: Path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.csv").touch()

    task = build_task_spec(Command(("ls",)), {"working_dir": "~/p", "packages": "~/r.txt", "inputs": ["~/*.csv"]})

    assert (task.files.working_dir, task.packages.file) == (f"{tmp_path}/p", f"{tmp_path}/r.txt")
    assert [one.name for one in inputs.shared_inputs(task.files, "")] == ["a.csv"]


@pytest.mark.parametrize(("env", "text"), [("environment.yml", "conda"), (["requirements.txt"], "without a list")])
def test_files_are_not_taken_for_packages(env: object, text: str):
    with pytest.raises(InvalidArgument, match=text):
        parse_packages(env, "/")
    assert parse_packages(["ruamel.yaml"], "/").requirements == ("ruamel.yaml",)


def test_a_build_that_fails_without_an_error_line_keeps_its_reason():
    output = "error: Failed\n[stderr]\nUse b,\nnot a.\n\nSee\nhttp://a\nhint: Try b\nhint: They usually indicate"

    assert _reason(output) == "Failed … Use b, not a. … http://a … Try b"


def test_a_build_behind_a_private_ca_names_the_variable_instead_of_a_flag_of_uv():
    reason = _reason("error: Failed\n  cause: invalid peer certificate: UnknownIssuer\n\nhint: Use `--system-certs`")

    assert "SSL_CERT_FILE" in reason
    assert "/etc/tiflow/executor.env" in reason
    assert "--system-certs" not in reason


def test_a_build_is_shown_at_once(capsys):
    info = JobInfo("j", state="running", type="command", preparing=("executor e1 builds the environment",))

    progress.follow([info] * 3)

    assert capsys.readouterr().err.count("executor e1 builds") == 1


def test_a_pool_shows_the_build_of_each_executor_once(capsys):
    output, builds = ShownOutput(Mock()), "builds the environment"
    shown = set[str]()
    output.add_calls(1, 0, "f")

    for line in ("e1 fetches 1MiB", f"e1 {builds}", f"e1 {builds} (and 1 more)", "e2 fetches 2MiB", f"e2 {builds}"):
        output.show_preparations([line], shown)

    assert capsys.readouterr().err == f"tiflow: e1 fetches 1MiB\ntiflow: e1 {builds}\ntiflow: e2 {builds}\n"


def test_the_habits_of_celery_get_their_translation():
    with pytest.raises(AttributeError, match=r"write abs\.start"):
        tiflow.task(abs).delay(1)
    with pytest.raises(TypeError, match=r"tiflow\.current"):
        tiflow.task(bind=True)(abs)
    with pytest.raises(InvalidArgument, match='"10/month": must be starts per duration'):
        tiflow.Limit("mail", rate="10/month")
