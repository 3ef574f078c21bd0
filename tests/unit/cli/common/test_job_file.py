import io
import sysconfig
from pathlib import Path

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from tiflow.cli.common.job_file import errors_name, load_for_now
from tiflow.client.shipping.checks import check
from tiflow.errors import InvalidArgument
from tiflow.spec.data.sources import with_items
from tiflow.spec.job_file import load_job
from tiflow.spec.model import (
    NO_TASK,
    OWN_KEYS,
    Command,
    JobSpec,
    PlacementPolicy,
    Python,
    RetryPolicy,
    Selector,
    TaskSpec,
    Ulimits,
)
from tiflow.spec.parse import parse_selector

EXAMPLES = Path(__file__).parents[4] / "examples"


def write(tmp_path: Path, text: str) -> str:
    file = tmp_path / "job.toml"
    file.write_text(text)
    return str(file)


def submit(path: str) -> JobSpec:
    """As far as the check of the client."""
    with errors_name(path):
        spec = load_job(path)
        check(spec if spec.id else replace(spec, id="drawn"))
        return spec


def items(task: TaskSpec) -> list[object]:
    return [item for block in task.items for item in msgpack.decode(block)]


def test_every_limit_of_a_job_file_has_an_effect(tmp_path: Path):
    values = {"memory": '"32MiB"', "open-files": "32", "output": '"128KiB"', "nice": "5"}
    assert len(values) == len(Ulimits.__struct_fields__)

    for key, value in values.items():
        limits = load_job(write(tmp_path, f'argv = ["true"]\n[ulimits]\n{key} = {value}')).task.ulimits
        assert limits != Ulimits(), key


def test_a_python_job(tmp_path: Path):
    spec = load_job(
        write(
            tmp_path,
            """
            id = "words"
            function = "wordcount:count_words"
            path = [".", "lib"]
            items = ["a", {b = 1}, [2, 3.5]]
            retries = 4
            backoff = "2s"
            timeout = "30s"
            grace = "0s"
            priority = 60
            labels = {team = "a"}
            selectors = ["zone=eu", "disk!=hdd", "gpu"]
            """,
        )
    )

    assert (spec.id, spec.priority, spec.labels) == ("words", 60, {"team": "a"})
    task = spec.task
    given = ("backoff", "grace", "retries", "selectors", "timeout")
    assert task.work == Python(
        "wordcount:count_words", (str(tmp_path), str(tmp_path / "lib")), options=given, rules=OWN_KEYS
    )
    assert (task.count, items(task)) == (3, ["a", {"b": 1}, [2, 3.5]])
    assert task.retry == RetryPolicy(attempts=5, backoff_s=2)
    assert (task.timeout_ms, task.grace_ms) == (30_000, 0)
    assert task.selectors == (
        Selector("zone", "eq", ("eu",)),
        Selector("disk", "neq", ("hdd",)),
        Selector("gpu", "exists"),
    )


def test_a_command_job(tmp_path: Path):
    text = 'argv = ["echo", "{index}"]\nenv = {A = "b"}\ncwd = "/tmp"\ncount = 4'
    spec = load_job(write(tmp_path, text), id="mine")

    assert spec.id == "mine"
    assert spec.task == (
        TaskSpec(
            Command(("echo", "{index}"), "/tmp"),
            4,
            retry=RetryPolicy(),
            directory=str(tmp_path),
            env={"A": "b"},
        )
    )


@pytest.mark.parametrize(
    ("argv", "cwd", "program", "absolute"),
    [
        ("./clean.sh", "", "{here}/clean.sh", ""),
        ("bin/a-{index}", "out/{item}", "{here}/bin/a-{{index}}", "{here}/out/{{item}}"),
        ("{item}", "{item}", "{{item}}", "{{item}}"),
        ("sh", "/", "sh", "/"),
    ],
)
def test_relative_names_are_relative_to_the_job_file(
    tmp_path: Path, argv: str, cwd: str, program: str, absolute: str
):
    spec = load_job(write(tmp_path, f'argv = ["{argv}", "./x"]\ncwd = "{cwd}"'))

    assert spec.task.work == Command((program.format(here=tmp_path), "./x"), absolute.format(here=tmp_path))


def test_who_wants_outputs_gets_a_directory_of_its_own(tmp_path: Path):
    some, none = (load_job(write(tmp_path, f'argv = ["true"]\noutputs = {it}')) for it in ('["*.csv"]', "[]"))

    assert [(spec.task.directory, spec.task.outputs) for spec in (some, none)] == [
        ("", ("*.csv",)),
        ("", ()),
    ]
    with pytest.raises(
        InvalidArgument, match="outputs: are kept from the task's own directory, so cwd cannot be set"
    ):
        submit(write(tmp_path, 'argv = ["true"]\ncwd = "x"\noutputs = ["*"]'))


def test_limits_of_an_attempt(tmp_path: Path):
    limits = '[ulimits]\nmemory = "1.5GiB"\nopen-files = 64\noutput = "10MiB"'
    alone = load_job(write(tmp_path, f'argv = ["true"]\n{limits}'))

    assert alone.task.ulimits == Ulimits(1_536 << 20, 64, 10 << 20)
    assert load_job(write(tmp_path, 'argv = ["true"]')).task.ulimits == Ulimits()


@pytest.mark.parametrize(
    ("limits", "message"),
    [
        ('memory = "1XB"', 'ulimits.memory = "1XB": is not a size; write a number and a unit, for example "512MiB"'),
        ('memory = "1MiB"', 'ulimits.memory = "1MiB": must be between 16MiB and 1024TiB'),
        ("open-files = 3", "ulimits.open-files = 3: must be between 16 and 1048576"),
        ('output = "10"', 'ulimits.output = "10": must be between 64KiB and 1TiB'),
        ("files = 30", "ulimits.files: is not known; did you mean open-files?"),
    ],
)
def test_a_limit_that_cannot_be_is_named(tmp_path: Path, limits: str, message: str):
    with pytest.raises(InvalidArgument) as refusal:
        submit(write(tmp_path, f'argv = ["true"]\n[ulimits]\n{limits}'))

    assert f": {message}" in str(refusal.value)


def test_how_a_job_is_tried_again_and_when_it_fails(tmp_path: Path):
    spec = load_job(
        write(
            tmp_path,
            """
            id = "j"
            max-failures = 5
            deadline = "1h"
            expires = "10m"
            argv = ["true"]
            retries = 3
            backoff = "1s"
            backoff-max = "1m"
            retry-on = [2, -9]
            """,
        )
    )

    assert spec.max_failures == 5
    assert (spec.job_timeout_ms, spec.queue_timeout_ms) == (3_600_000, 600_000)
    assert spec.task.retry == RetryPolicy(attempts=4, backoff_s=1, backoff_max_s=60, retry_on=(2, -9))
    spec = load_job(write(tmp_path, 'function = "a:b"\nretries = 1\nretry-on = ["ValueError"]'))
    assert spec.task.retry == RetryPolicy(attempts=2, retry_on=("ValueError",))


def test_a_python_job_finds_its_function_beside_the_file(tmp_path: Path):
    spec = load_job(write(tmp_path, 'function = "a:b"'))

    assert spec.task.work == Python("a:b", (str(tmp_path),), options=(), rules=OWN_KEYS)


def test_items_come_from_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    for name in ("b.txt", "a.txt"):
        (tmp_path / name).write_text("x")
    (tmp_path / "list").write_text("one\n\ntwo\n")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"three\nfour")))

    def read(key: str) -> list[object]:
        return items(with_items(load_job(write(tmp_path, f'function = "m:f"\n{key}'))).task)

    assert read('items-glob = "*.txt"') == [str(tmp_path / "a.txt"), str(tmp_path / "b.txt")]
    assert read('items-file = "list"') == ["one", "two"]
    assert read('items-file = "-"') == ["three", "four"]
    assert str(Path(sysconfig.get_path("stdlib")) / "os.py") in read('items-glob = "{python-stdlib}/*.py"')
    assert read('items-glob = "none*"') == []
    with pytest.raises(InvalidArgument, match=r"items-file = /.*/none: cannot be read \(No such file"):
        read('items-file = "none"')


@pytest.mark.parametrize("name", ["wordcount", "command", "nightly"])
def test_the_examples_are_good(name: str):
    assert load_job(str(EXAMPLES / f"{name}.toml")).task != NO_TASK


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "argv or function is missing"),
        ("argv = ['a']\nitems-glob = '~/*.log'", "~ and {a,b} are not expanded"),
        ("argv = ['a']\nitems-glob = '*.{log,txt}'", "~ and {a,b} are not expanded"),
        ("function = 3", "function = 3: must be a string in quotes"),
        ("function = 'f'", 'function = "f": must be MODULE:FUNCTION'),
        ("argv = 'true'", 'argv = "true": must be a list in brackets'),
        ("argv = ['a', 3]", "argv[1] = 3: must be a string in quotes"),
        ("argv = ['a']\nenv = {A = 3}", 'env = {"A": 3}: each value must be a string'),
        ("argv = ['a']\nfunction = 'm:f'", "argv: has no effect with function"),
        ("argv = ['a']\nitems = [1]\ncount = 2", "items and count: both set the number of tasks"),
        ("argv = ['a']\ncount = 10000001", "count = 10000001: must be between 0 and 10000000"),
        ("argv = ['a']\nmax-failures = -1", "max-failures = -1: must be between 0 and 10000000"),
        ("argv = ['a']\ndeadline = '31 w'", 'deadline = "31 w": is not a duration'),
        ("argv = ['a']\nexpires = '721h'", 'expires = "721h": must be between 1ms and 30d'),
        ("argv = ['a']\nbackoff = '1 day'", 'backoff = "1 day": is not a duration'),
        ("argv = ['a']\nretries = -2", "retries = -2: must be between -1 and 999999"),
        ("argv = ['a']\nretries = 1000000", "retries = 1000000: must be between -1 and 999999"),
        ("argv = ['a']\nretry-on = 2", "retry-on: has no effect without retries; add retries = 3"),
        ("argv = ['a']\nretries = 1\nretry-on = 1.5", "retry-on = 1.5: must be a whole number, a string in"),
        ("argv = ['a']\nbackoff-max = true", "backoff-max = true: must be a number, or a string in quotes"),
        ("function = 'm:f'\npackages = 3", "packages = 3: must be a string in quotes, or a list"),
        ("argv = ['a']\npriority = 101", "priority = 101: must be between 0 and 100"),
        ("argv = ['a']\nselectors = ['=eu']", 'selectors = "=eu": is not a selector; write "zone=eu"'),
        ("argv = ['a']\nselectors = ['n~(']", "selectors: the regex '(' does not compile (RE2): missing )"),
        (
            "argv = ['a']\nselectors = ['n~(.*){1,999}x']",
            "must compile to at most 300 instructions, got more; use fewer",
        ),
        ("argv = ['a']\nselectors = ['n~']", "selectors: the regex must have 1 to 256 characters, got 0"),
        (f"argv = ['a']\nselectors = ['n~{'x' * 257}']", "the regex must have 1 to 256 characters, got 257"),
        (
            "argv = ['a']\nresources = {cpu = -1}",
            "resources.cpu = -1: is not an amount of cpu; write cores, for example 0.5",
        ),
        ("argv = ['a']\nresources = {cpu = 0}", "resources.cpu = 0: must be greater than 0"),
        (
            "argv = ['a']\nresources = {cpu = '0.5m'}",
            'resources.cpu = "0.5m": is more precise than a thousandth of a core',
        ),
        (
            "argv = ['a']\nresources = {memory = '1 XB'}",
            'resources.memory = "1 XB": is not a size; write',
        ),
        ("argv = ['a']\nresources = {memory = '9999999GB'}", "must be between 1B and 8192TiB"),
        (
            "argv = ['a']\nresources = {seats = 0.5}",
            "resources.seats = 0.5: is not an amount of seats; write a whole number",
        ),
        ("argv = ['a']\nresources = {gpu = true}", "resources.gpu = true: is not an amount of gpu"),
        ("argv = ['a']\nresources = {'a b' = 1}", 'resources = "a b": must be 1 to 128 letters'),
        ("argv = ['a']\nresources = 3", "resources = 3: must be a table"),
        ("argv = ['a']\nplacement = {strategy = 'x'}", 'placement.strategy = "x": must be one of spread, binpack'),
        (
            "argv = ['a']\nplacement = {spread-ofer = 'x'}",
            "placement.spread-ofer: is not known; did you mean spread-over?",
        ),
        ("argv = ['a']\nplacement = {spread-over = 'a b'}", 'placement.spread-over = "a b": must be 1 to 128'),
        (
            "argv = ['a']\nplacement = {max-per-executor = -1}",
            "placement.max-per-executor = -1: must be between 0 and 10000000",
        ),
        ("argv = ['a']\nid = 'a b'", 'id = "a b": must be 1 to 128 letters'),
        ("argv = ['a']\nagrv = 3", "unknown key agrv = 3; did you mean argv?"),
        ("argv = ['a']\nname = 'x'", 'unknown key name = "x"'),
        ("argv = ['a']\ninputs = [{path = 'b'}]", "must be a string in quotes"),
        ("argv", "is not TOML"),
    ],
)
def test_a_mistake_is_one_line_that_names_file_key_and_remedy(tmp_path: Path, text: str, message: str):
    path = write(tmp_path, text)

    with pytest.raises(InvalidArgument) as caught:
        submit(path)

    assert str(caught.value).startswith(f"{path}: ")
    assert message in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("text", "selector"),
    [
        ("zone in eu|us", Selector("zone", "in", ("eu", "us"))),
        ("node ~ e[0-9]+", Selector("node", "regex", ("e[0-9]+",))),
        ("node~a=b in c", Selector("node", "regex", ("a=b in c",))),
        ("zone=a~b", Selector("zone", "eq", ("a~b",))),
    ],
)
def test_a_selector_in_a_word(text: str, selector: Selector):
    assert parse_selector(text, "key") == selector


def test_where_a_job_runs(tmp_path: Path):
    packed = """
        argv = ["a"]
        resources = { memory = "512MiB", cpu = 0.5, gpu = 1 }
        placement = { strategy = "binpack" }
    """
    spread = """
        argv = ["b"]
        resources = { cpu = "250m", memory = "1000B", gpu = "2" }
        placement = { spread-over = "zone", max-per-executor = 2 }
    """

    task_specs = [load_job(write(tmp_path, text)).task for text in (packed, spread)]

    assert [task.resources for task in task_specs] == [
        {"cpu": 500, "gpu": 1_000, "memory": 512 << 20},
        {"cpu": 250, "gpu": 2_000, "memory": 1_000},
    ]
    assert [task.placement for task in task_specs] == [
        PlacementPolicy("binpack"),
        PlacementPolicy("spread", "zone", 2),
    ]


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ('"chat.example/T0PSECRET"', "on-failure: must be an http or https URL"),
        ('"https://chat.example/T0PSECRET 1"', "on-failure: must be an http or https URL"),
        ('"secret:hook"', "must be the name of a secret, PROJECT/NAME"),
        ("5", "on-failure = 5: must be a string in quotes, a list or a table"),
        ("[]", "on-failure: argv or function is missing"),
        ('"job.toml"', "at most 3 jobs can follow each other"),
        ('"missing.toml"', "missing.toml: cannot be read"),
        ('{url = "http://a/T0PSECRET", argv = ["true"]}', "on-failure.argv: has no effect with url"),
        ('{argv = ["true"], selector = []}', "on-failure: unknown key selector = []; did you mean selectors?"),
    ],
)
def test_errors_in_on_failure_name_the_key_but_not_the_url(tmp_path: Path, value: str, message: str):
    with pytest.raises(InvalidArgument) as caught:
        submit(write(tmp_path, f'argv = ["true"]\non-failure = {value}'))

    assert message in str(caught.value)
    assert "T0PSECRET" not in str(caught.value)


@pytest.mark.parametrize(("text", "key"), [("[[group]]", "group"), ("after = ['a']", "after")])
def test_a_pipeline_in_a_job_file_is_referred_to_workflows(tmp_path: Path, text: str, key: str):
    with pytest.raises(InvalidArgument, match=f"job.toml: unknown key {key} = .*write a pipeline as a workflow$"):
        load_job(write(tmp_path, f"{text}\nargv = ['true']"))


def test_a_file_with_cron_is_tried_for_now_in_its_time_zone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("time.time", lambda: 1_795_563_000.0)  # 2026-11-24T23:30:00Z
    text = """
        id = "nightly"
        cron = "30 2 * * *"
        timezone = "Europe/Berlin"
        overlap = "allow"
        argv = ["echo", "{scheduled_at}", "{item}"]
        env.DAY = "{scheduled_date}"
        items-glob = "{scheduled_date}/*.csv"
        outputs = ["{scheduled_date}.csv"]
        on-success = ["echo", "{scheduled_date}"]
    """
    file = write(tmp_path, text)

    spec, _ = load_for_now(file, "", "", ())
    other, _ = load_for_now(file, "trial", "", ["timezone=UTC"])

    assert (spec.id, spec.task.work.argv) == ("", ("echo", "2026-11-25T00:30:00+01:00", "{item}"))
    assert spec.task.items_glob.endswith("/2026-11-25/*.csv")
    assert spec.task.outputs == ("2026-11-25.csv",)
    assert spec.on_success.task.work.argv == ("echo", "2026-11-25")
    assert (other.id, other.task.env) == ("trial", {"DAY": "2026-11-24"})
    with pytest.raises(InvalidArgument, match="Mars/Base"):
        load_for_now(file, "", "", ["timezone=Mars/Base"])
    with pytest.raises(InvalidArgument, match="cron"):  # only the file can have a schedule
        load_for_now(write(tmp_path, 'argv = ["true"]'), "", "", ["cron=@daily"])
