"""Job files over globs, lists and tables: each placeholder is filled or refused, and an item stays text."""

from datetime import date
from pathlib import Path
from typing import Any

import pytest

import tiflow
from tests.support.cluster import SLOWDOWN, eventually
from tiflow.errors import FailedPrecondition, InvalidArgument

pytestmark = pytest.mark.tier(2)
LONG_S = 60 * SLOWDOWN
GERMAN = '\ufeffBestellungen;;\r\n;;\r\nOrder ID;Name;Preis\r\n007;Müller, Jan;2,50\r\n;;\r\n008;"a;b";\r\n'
WRITE = """argv = ["sh", "-c", 'echo data > "$1.out"; touch other.out', "sh", "{item}"]\n"""


def job_file(directory: Path, text: str) -> Path:
    (directory / "job.toml").write_text(text)
    return directory / "job.toml"


def kept_files(job: tiflow.Job[Any]) -> list[tuple[int, str]]:
    return [(file.index, file.name) for file in job.files()]


def test_a_command_gets_the_columns_of_a_table_and_a_function_gets_its_rows(client: tiflow.Client, tmp_path: Path):
    (tmp_path / "orders.csv").write_bytes(GERMAN.encode())
    (tmp_path / "007.txt").write_text("seven")
    (tmp_path / "008.txt").write_text("eight")
    command = """
        argv = [
            "sh", "-c", 'printf "%s|" "$1" "$PRICE"; tee "$2.out" < "$2.txt"', "sh", "{item.name}", "{item.Order ID}"
        ]
        env.PRICE = "{item.preis}"
        inputs = ["{item.order_id}.txt"]
        outputs = ["{item.order_id}.out"]
        items-table = "orders.csv"
        result = "stdout"
    """
    job = client.start(job_file(tmp_path, command))

    assert job.result(LONG_S) == ["Müller, Jan|2,50|seven", "a;b||eight"]
    assert kept_files(job) == [(0, "007.out"), (1, "008.out")]
    rows = client.start(job_file(tmp_path, 'function = "copy:copy"\nitems-table = "orders.csv"')).result(LONG_S)
    assert rows[0] == {"order_id": "007", "name": "Müller, Jan", "preis": "2,50"}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('argv = ["echo", "{item.id}"]\nitems-table = "orders.csv"', "use one of order_id, name, preis"),
        ('argv = ["echo", "{item.id}"]\nitems-file = "orders.csv"', "needs items-table"),
        ('argv = ["echo", "out/{item.id}.pdf"]\nitems-file = "orders.csv"', "needs items-table"),
        ('argv = ["touch", "{item}"]\nitems = ["a"]\noutputs = ["{item.id}.out"]', "needs items-table"),
        ('argv = ["cp", "{item}", "out/{item.id}.pdf"]\nitems = ["a"]', "needs items-table"),
        ('argv = ["sh", "-c", "cp {item} {item.id}"]\nitems = ["a"]', "needs items-table"),
        ('argv = ["cat"]\nstdin-file = "{scheduled_date}.csv"', "cannot depend on the time of a run"),
        ('argv = ["gzip", "{}"]\nitems-file = "orders.csv"', "is no placeholder in tiflow"),
        ('argv = ["echo", "{item}"]\nitems-glob = "missing/*.csv"', "missing/ cannot be read"),
        ('argv = ["echo", "{item}"]\nitems-glob = "{scheduled_date}/*"', "only has a value in the run of a schedule"),
        ('argv = ["echo", "{item}"]\nitems-file = "{index}.txt"', "cannot depend on an item"),
        ('function = "copy:copy"\nitems = [1]\nenv.A = "{item}"', "only commands have placeholders"),
    ],
)
def test_what_nothing_would_fill_is_refused(client: tiflow.Client, tmp_path: Path, text: str, message: str):
    (tmp_path / "orders.csv").write_bytes(GERMAN.encode())

    with pytest.raises(InvalidArgument, match=message):
        client.start(job_file(tmp_path, text))


def test_other_braces_stay_text(client: tiflow.Client):
    spec = {"argv": ["echo", "{}", "f({item.name})", "{item}"], "items": ["a"], "result": "stdout"}

    assert client.start(spec).result(LONG_S) == ["{} f({item.name}) a\n"]


def test_outputs_match_the_item_literally_and_stay_below_the_directory(client: tiflow.Client, tmp_path: Path):
    outside = tmp_path / "outside"
    items = f'items = ["a", "*", "{outside}", "../up"]\noutputs = ["{{item}}.out"]'

    job = client.start(job_file(tmp_path, WRITE + items))

    assert job.wait(LONG_S).state == "failed"
    assert "must be below the task's directory" in job.info().error
    assert kept_files(job) == [(0, "a.out"), (1, "*.out")]
    assert not outside.with_suffix(".out").exists()


def test_the_outputs_of_a_function_can_name_its_item(client: tiflow.Client, tmp_path: Path):
    (tmp_path / "touching.py").write_text("def touch(name):\n    open(name, 'w').close()\n    open('x', 'w').close()")

    job = client.start(job_file(tmp_path, 'function = "touching:touch"\nitems = ["a", "b"]\noutputs = ["{item}"]'))

    assert job.wait(LONG_S).state == "succeeded"
    assert kept_files(job) == [(0, "a"), (1, "b")]


def test_a_file_name_with_a_dash_is_no_option(client: tiflow.Client, tmp_path: Path):
    (tmp_path / "-n").write_text("content")
    text = 'argv = ["cat", "{item}"]\nitems-glob = "*n"\ninputs = ["{item}"]\nresult = "stdout"'

    assert client.start(job_file(tmp_path, text)).result(LONG_S) == ["content"]


@pytest.mark.parametrize(
    "command",
    [
        {"argv": ["env", "-S", "sh -c 'echo {item}'"]},
        {"argv": ["sh"], "stdin": "echo {item}"},
        {"argv": ["awk", 'BEGIN{print("{item}")}']},
        {"argv": ["sh", "-c", 'eval "$A"'], "env": {"A": "echo {item}"}},
    ],
)
def test_an_item_is_no_code_in_any_script(client: tiflow.Client, command: dict[str, Any]):
    job = client.start(command | {"items": ["a.txt", "a; expr 6 + 7"], "result": "stdout"})
    job.wait(LONG_S)

    plain, hostile = job.results(details=True)
    assert plain.value == "a.txt\n"
    assert "would be split or run as code" in hostile.error
    assert "expr" not in hostile.error


def test_a_step_guards_its_item_too(client: tiflow.Client):
    echo = tiflow.command(["sh"], stdin="echo {item}", result="stdout")

    with pytest.raises(tiflow.TaskFailed, match="would be split or run as code"):
        tiflow.workflow(lambda: echo("a; true")).start().result(LONG_S)


@pytest.mark.parametrize(
    ("source", "placeholder"),
    [('items-glob = "{scheduled_date}/*.csv"', "{item}"), ('items-table = "{scheduled_date}/a.csv"', "{item.path}")],
)
def test_each_run_reads_the_items_of_its_own_day(
    client: tiflow.Client, tmp_path: Path, source: str, placeholder: str
):
    days = [date(2020, 3, day) for day in (1, 2, 3)]
    for day in days:
        (tmp_path / str(day)).mkdir()
        (tmp_path / f"{day}/a.csv").write_text(f"Path;Note\n{tmp_path}/{day}/a.csv;x\n")
    text = f'argv = ["echo", "{{scheduled_date}}", "{placeholder}"]\nresult = "stdout"\n{source}'
    name = f"daily-{source[6:10]}"
    client.schedules.create(name, tiflow.load_job(job_file(tmp_path, text)), "0 2 * * *", paused=True)

    client.schedules.backfill(name, days[0], days[-1])

    eventually(lambda: len(client.jobs(schedule=name, state="succeeded")) == len(days), LONG_S)
    lines = [line for run in client.jobs(schedule=name) for line in client.job(run.id).result()]
    assert sorted(lines) == [f"{day} {tmp_path}/{day}/a.csv\n" for day in days]
    with pytest.raises((InvalidArgument, FailedPrecondition), match="cannot be read"):  # today has no directory
        client.schedules.trigger(name)
    client.schedules.delete(name)


def test_a_deep_directory_outside_the_outputs_fails_no_task(client: tiflow.Client):
    script = f"mkdir -p tmp/{'a/' * 105} out; touch out/kept"
    job = client.start({"argv": ["sh", "-c", script], "outputs": ["out/**"]})

    assert job.wait(LONG_S).state == "succeeded"
    assert kept_files(job) == [(0, "out/kept")]


def test_a_schedule_is_refused_if_the_rows_of_its_table_are_too_large(client: tiflow.Client, tmp_path: Path):
    (tmp_path / "wide.csv").write_text("n" * 100 + "\n" + "1\n" * 50_000)
    spec = tiflow.load_job(job_file(tmp_path, 'argv = ["echo", "{item}"]\nitems-table = "wide.csv"'))

    with pytest.raises(InvalidArgument, match="at most 4 MiB of items"):
        client.schedules.create("wide", spec, cron="@daily")
