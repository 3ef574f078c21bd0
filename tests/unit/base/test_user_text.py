"""A file as people save it gives the same result as a clean one, or an error that names the cause."""

import os
import subprocess
import sys
from base64 import b64encode
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
from msgspec import json

from tiflow.base.env_file import read_env_file
from tiflow.base.toml import read_toml
from tiflow.cli.access import config, secret
from tiflow.cli.admin import alert
from tiflow.cli.install import __main__ as install
from tiflow.cli.job.selection import read_ids
from tiflow.cli.job.signals import parse_value
from tiflow.cli.main import main
from tiflow.client.apps.settings import read_settings
from tiflow.client.connecting import contexts
from tiflow.client.shipping import working_dir
from tiflow.client.shipping.package_files import read_package_files
from tiflow.client.shipping.sent_files import ship_files
from tiflow.config.sso import SsoConfig
from tiflow.errors import InvalidArgument
from tiflow.exec.data.task_logs import last_line
from tiflow.exec.prepare.secret_files import read_files
from tiflow.master.auth.sso.provider import read_client_secret
from tiflow.security.tokens import new_token, read_token
from tiflow.spec.job_file import load_job
from tiflow.spec.model import SECRET_BYTES_MAX, Blob, Command, Files, TaskSpec
from tiflow.spec.secrets import FILE_BYTES_MAX, value_of
from tiflow.web.engine import EngineJob, spec_of

TOKEN = new_token("0" * 64, prefix="tj")
ENCODINGS = ["utf-8", "utf-16-le", "utf-16-be"]
Reader = Callable[[Path], Any]


def saved(text: str, encoding: str) -> bytes:
    return ("\ufeff" + text.replace("\n", "\r\n")).encode(encoding)


def piped(read: Callable[[], Any]) -> Reader:
    def from_stdin(path: Path) -> Any:
        with path.open() as file, patch.object(sys, "stdin", file):
            return read()

    return from_stdin


def sent_by(module: Any, command: str, *args: Any) -> Any:
    """Return what a command asks of the client."""
    with patch.object(module, "connect", Mock()) as connect, patch.object(module, "print_outcome"):
        getattr(module, command).callback(*args)
    return connect.mock_calls


def edited_contexts(path: Path) -> bytes:
    with patch.object(contexts, "config_dir", lambda: path.parent), contexts.edit_config():
        pass
    return path.read_bytes()


def sent_names(path: Path) -> list[str]:
    (path.parent / "geheim-ä.csv").touch()
    return [one.name for one in working_dir.list_files(str(path.parent))]


def packages(path: Path) -> bytes:
    return read_package_files(str(path))


def engine_job(path: Path) -> Any:
    body = json.encode({"type": "FakeJob", "config": b64encode(path.read_bytes()).decode()})
    return spec_of(json.decode(body, type=EngineJob))


#: the name of a file → (its text, its reader)
FILES: dict[str, tuple[str, Reader]] = {
    "job.toml": ('argv = ["cat"]\nstdin = """ä\nb"""\n', lambda path: read_toml(str(path), "job file")),
    "config.toml": ('# ä\n[contexts.a]\nmaster-addrs = ["a:1"]\n', edited_contexts),
    "pyproject.toml": (
        '[project]\nname = "a"\nversion = "1"\ndescription = "ä"\n',
        lambda path: read_package_files(str(path)),
    ),
    "requirements.txt": ("six  # ä\nrich\n", lambda path: read_package_files(str(path))),
    ".env": ('A=ä\nB="1\n2"\n', lambda path: read_env_file(path.parent)),
    ".tiflowignore": ("a\ngeheim-ä.csv\n", sent_names),
    ".gitignore": ("geheim-ä.csv\n", sent_names),
    "secret file": ("ä\nb\n", lambda path: read_files({"A": f"file:{path}"}, "a", [str(path)])),
    "secret": ("ä\nb\n", piped(lambda: sent_by(secret, "put", "a/b"))),
    "client secret": ("ä\n", lambda path: read_client_secret(SsoConfig(client_secret_file=str(path)))),
    "token file": (f"{TOKEN}\n", lambda path: read_token(str(path), "--token-file")),
    "token": (f"{TOKEN}\n", piped(lambda: config._changes({}, True))),
    "join token": (f"{TOKEN}\n", piped(lambda: install._has_piped_token() and install._read_token("", "", ""))),
    "url": ("slack://a/#ä\n", piped(lambda: sent_by(alert, "add", None, "", ""))),
    "ids": ("a\n\nb\n", piped(lambda: read_ids(["-"]))),
    "engine": ("worker-count = 2\n", engine_job),
}


@pytest.mark.parametrize("name", FILES)
def test_each_reader_honours_a_mark_and_refuses_other_encodings(tmp_path: Path, name: str):
    (text, read), path = FILES[name], tmp_path / name
    path.touch(0o600)
    path.write_bytes(text.encode())
    clean = read(path)

    for encoding in ENCODINGS:
        path.write_bytes(saved(text, encoding))
        assert read(path) == clean, encoding
    path.write_bytes(text.replace("\n", "\r").encode())
    assert read(path) == clean
    for data in (f"{text}# ä".encode("cp1252"), text.encode("utf-16-le"), text.encode("utf-32")):
        path.write_bytes(data)
        with pytest.raises(InvalidArgument, match="save it as UTF-8") as refusal:
            read(path)
        assert name in str(refusal.value) or str(refusal.value).startswith(("stdin:", "config:"))
        assert TOKEN not in str(refusal.value)


def test_a_secret_loses_one_line_end_and_is_never_cut():
    assert value_of(b" s3cret \r\n\r\n", "stdin") == " s3cret \n"
    assert value_of(saved("\n" * (SECRET_BYTES_MAX + 1), "utf-16-le"), "stdin") == "\n" * SECRET_BYTES_MAX
    for data in (b"a" * (SECRET_BYTES_MAX + 1), ("€" * FILE_BYTES_MAX).encode()[:FILE_BYTES_MAX], b"\xef\xbb\xbf\n"):
        with pytest.raises(InvalidArgument, match="must have 1 to"):
            value_of(data, "stdin")
    with pytest.raises(InvalidArgument, match="base64"):
        value_of(b"\x30\x82", "stdin")


def test_a_key_stays_here_in_any_encoding(tmp_path: Path):
    for number, key in enumerate(("-----BEGIN PRIVATE KEY-----\nnot a real key\n", f"{TOKEN}\n")):
        for encoding in ENCODINGS:
            (tmp_path / f"{number}-{encoding}-marked").write_bytes(saved(key, encoding))
            (tmp_path / f"{number}-{encoding}").write_bytes(key.encode(encoding))
    (tmp_path / "a.pem").write_bytes("Müller\n-----BEGIN PRIVATE KEY-----\n".encode("cp1252"))
    (tmp_path / "picture").write_bytes(b"\xff\xd8\0")

    assert [one.name for one in working_dir.list_files(str(tmp_path))] == ["picture"]


@pytest.mark.parametrize("data", [b'{"name": "M\xfcller"}', b"M\xfcller", b"\xff\xfe{}"])
def test_an_argument_that_is_not_utf_8_is_refused(data: bytes, capsys):
    assert main(["job", "run", "shop/show", os.fsdecode(data)]) == 2
    assert "argument 4: is not UTF-8" in capsys.readouterr().err


def test_the_value_of_a_signal_may_have_a_mark():
    assert parse_value('\ufeff{"a": 1}\r', None) == {"a": 1}


@pytest.mark.parametrize(
    "line",
    [r'cwd = "C:\Users\ada"', r'cwd = "D:\data"', r'cwd = "C:\temp\new"', r'inputs = ["a", "data\raw.csv"]'],
)
def test_a_windows_path_in_double_quotes_is_named(tmp_path: Path, line: str):
    (tmp_path / "job.toml").write_text(f'argv = ["printf", "A:\\t%s\\n"]\n{line}\n')
    with pytest.raises(InvalidArgument, match="Windows path with forward slashes"):
        load_job(tmp_path / "job.toml")

    (tmp_path / "job.toml").write_text('argv = ["printf", "A:\\t%s\\n"]\n')
    assert load_job(tmp_path / "job.toml").task.work.argv[1] == "A:\t%s\n"


def test_a_windows_path_in_the_settings_of_an_app_is_named(tmp_path: Path):
    settings = '[tool.tiflow]\napp = "a"\nmodules = ["a"]\npackages = "deps\\requirements.txt"\n'
    (tmp_path / "pyproject.toml").write_text(settings)

    with pytest.raises(InvalidArgument, match="Windows path with forward slashes"):
        read_settings(tmp_path)


@pytest.mark.parametrize("script", [b"#!/usr/bin/env bash\r\ntrue\r\n", b"true\r\n", b"\xef\xbb\xbf#!/bin/bash\n"])
def test_a_script_from_windows_is_not_sent(tmp_path: Path, script: bytes):
    (tmp_path / "run").write_bytes(script)
    files, upload = Files(str(tmp_path), str(tmp_path)), Mock(add=Mock(return_value=Blob("0" * 64, 1)))

    for argv in (("./run",), (f"{tmp_path}/run",), ("sh", "run"), ("/bin/bash", "-eu", "./run")):
        with pytest.raises(InvalidArgument, match="Windows line ends"):
            ship_files(TaskSpec(Command(argv), files=files), upload)
    for argv in (("run",), ("python", "run"), ("cat", "./run"), ("sh", "-s", "run"), ("sh",)):
        ship_files(TaskSpec(Command(argv), files=files), upload)


@pytest.mark.parametrize("argv", [["./run"], ["sh", "run"], ["bash", "run"]])
@pytest.mark.parametrize("locale", ["C", "C.UTF-8"])
def test_the_error_of_a_script_on_an_executor_names_its_line_ends(tmp_path: Path, argv: list[str], locale: str):
    (tmp_path / "run").write_bytes(b"#!/usr/bin/env sh\r\ntrue\r\n")
    (tmp_path / "run").chmod(0o755)
    env = {"PATH": os.defpath, "LC_ALL": locale}
    failed = subprocess.run(argv, cwd=tmp_path, env=env, capture_output=True, check=False)

    assert "Windows line ends" in last_line(failed.stderr)
    assert last_line(b"10 %\r\nsh: 1: x: not found\r\n") == "sh: 1: x: not found"
