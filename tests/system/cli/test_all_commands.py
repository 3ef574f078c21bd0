"""Every command runs once on a new cluster: its exit code, the schema of its JSON, and the other formats."""

import json
import re

import msgspec
import pytest
import yaml

from tests.support.cli_commands import COMMANDS, name_of
from tests.support.cli_commands import run as run
from tests.support.cluster import Cluster
from tests.support.commands import prepared

#: Users need none of these words to understand what their code did.
JARGON = re.compile(r"\b(groups?|pools?|sessions?|project:? +default)\b|^default  ", re.I | re.M)


def test_everyday_commands_use_the_words_of_users(new_cluster, run, tmp_path, monkeypatch: pytest.MonkeyPatch):
    cluster: Cluster = new_cluster(masters=1, executors=1, slots=4, data_dir=tmp_path)
    monkeypatch.chdir(cluster.directory)
    for name, value in cluster.client_environment().items():
        monkeypatch.setenv(name, value)

    def check(*args: str) -> None:
        _, out, err = run(*args)
        text = (out + err).replace(str(tmp_path), "")
        text = text.replace("target: project default", "")  # a deploy always names the project that it changes
        assert not JARGON.search(text), f"{args}: {text}"
        assert not re.search(r"\bPROJECT\b(?![:/])", text), f"{args}: {text}"

    check("--help")
    for line, args in prepared(cluster):
        if args[0] == "project":  # from here on, the commands are about projects or for administrators
            break
        check(*args)
        if getattr(COMMANDS[name_of(line.text)], "reads", False):
            check(*args, "-o", "wide")
        if line.text == "app get shop":
            check("app", "get", "shop/ask")
    for text in ("limit set mail --rate 1/s", "limit list", "executor get e1", "doctor", "job run missing/f"):
        check(*text.split())
    for noun in ("job", "app", "schedule", "executor"):
        check(noun, "get", "missing")


def test_each_command_has_its_exit_code_and_formats(new_cluster, run, tmp_path, monkeypatch: pytest.MonkeyPatch):
    signing = {"security": {"ca-key-path": f"{tmp_path}/certificates/ca-key.pem"}}
    cluster: Cluster = new_cluster(Cluster(executors=1, slots=4, tls=True, data_dir=tmp_path, master_config=signing))
    monkeypatch.chdir(cluster.directory)
    # `doctor` must not judge the speed of this machine
    for limit in ("CONTACT_S", "ANSWER_S"):
        monkeypatch.setattr(f"tiflow.client.admin.doctor.facts.{limit}", 60.0)
    for name, value in cluster.client_environment().items():
        monkeypatch.setenv(name, value)

    for line, args in prepared(cluster):
        if line.stdin is None:
            code, out, err = run("--json", *args)
        else:
            done = cluster.cli(*args, "--json", input=line.stdin)
            code, out, err = done.returncode, done.stdout, done.stderr
        assert code == line.code, f"{line.text}: {out} {err}"
        records = out.splitlines()
        assert len(records) == 1 or (line.is_stream and records), line.text
        for record in records:  # the round trip finds keys that the schema lacks
            value = msgspec.json.decode(record, type=line.json)
            assert json.loads(msgspec.json.encode(value)) == json.loads(record), line.text
        if not (getattr(COMMANDS[name_of(line.text)], "reads", False) or line.is_stream) or args == ["doctor"]:
            continue
        shown = {format: run(*args, "-o", format) for format in ("table", "wide", "jsonl", "yaml", "name")}
        assert {code for code, _, _ in shown.values()} == {line.code}, (line.text, shown)
        for document in yaml.safe_load_all(shown["yaml"][1]):
            msgspec.json.decode(json.dumps(document), type=line.json)
        assert all(json.dumps(json.loads(one)) for one in shown["jsonl"][1].splitlines())
        assert line.is_stream or " " not in shown["name"][1] or "--log" in args, line.text
