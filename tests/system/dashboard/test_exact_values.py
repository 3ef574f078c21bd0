"""Values arrive as they were typed, appear as they are, and stay hidden from viewers."""

import json
from datetime import date

import pytest
from playwright.sync_api import Locator, expect

import tiflow
from tests.support.apps import write_app
from tests.support.cluster import Cluster, eventually
from tests.support.rest import Http
from tests.system.dashboard.browser import Person

LONG = "1.123456789012345678"
TEXT = "word " * 100 + "the end"
APPROVED = {"name": "approved", "value": 1.5}
APP = """
import datetime, decimal, pydantic

class Line(pydantic.BaseModel):
    price: decimal.Decimal

class Order(pydantic.BaseModel):
    total: decimal.Decimal = pydantic.Field(alias="netTotal")
    note: str = "no note"
    count: int = pydantic.Field(1, gt=0)
    lines: list[Line] = []

@tiflow.task
def place(order: Order, text: str, ratio: int | float = 0, prefix: str = "Dear", extra: Line | None = None):
    return repr((order, text, ratio, prefix, extra))

paid = tiflow.Signal("paid", Order)

@tiflow.workflow
def payment():
    return str(tiflow.signal(paid).result().total)

@tiflow.task
def measure(text):
    return {10: 1.0, 2: 2**70 + 1, "text": text, "tiny": 1e-7, "quote": 'a \\\\"b" \\\\', "none": [None, True, {}]}

@tiflow.workflow
def study(text, day=None):
    return measure(text)

@tiflow.task
def reject(*values):
    raise ValueError("rejected")

@tiflow.workflow
def misuse(word):
    tiflow.command(["true"]).submit(word)

approved = tiflow.Signal("approved", bool)

@tiflow.task
def forward(word, to):
    tiflow.connect().job(to).signal("approved", word)

amount = tiflow.Signal("amount", decimal.Decimal)

@tiflow.workflow
def amounts():
    return [tiflow.signal("amount").result() for _ in range(2)]

@tiflow.workflow
def rounds(text):
    if text != "again":
        tiflow.continue_as_new("again")
    tiflow.signal("never").result()

class Settings(pydantic.BaseModel):
    limit: int = 0
    dry_run: bool = False

@tiflow.task
def purge(settings: Settings = Settings(dry_run=True)):
    return settings.dry_run

@tiflow.task
def log_in(text, password):
    pass

@tiflow.task(cron="0 0 1 1 *")
def report(day: datetime.date = tiflow.SCHEDULED):
    return type(day).__name__
"""


@pytest.fixture(scope="module")
def client(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> tiflow.Client:
    client = cluster.client()
    client.apps.deploy(write_app(tmp_path_factory.mktemp("app"), APP))
    return client


def with_role(http: Http, role: str) -> Http:
    return Http(http.address, token=http("POST", "tokens", {"name": f"{role}-{id(http)}", "role": role})["token"])


def opens_form(person: Person, function: str) -> Locator:
    person.opens(f"functions/shop%2F{function}")
    person.chooses("Start…")
    return person.page.get_by_role("dialog")


def started_id(person: Person) -> str:
    person.page.wait_for_url("**/#/jobs/*")
    return person.page.url.rpartition("/")[2]


def test_the_start_form_sends_exactly_what_was_typed(person: Person, client: tiflow.Client):
    form = opens_form(person, "place")
    typed = {"netTotal": LONG, "count": 10**30 + 1, "lines": f'[{{"price": {LONG}}}]', "ratio": "1.0"}
    for name, value in typed.items():
        form.get_by_label(name, exact=True).fill(str(value))
    form.get_by_role("button", name="Start job").click()
    expect(form.get_by_label("text", exact=True)).to_be_focused()  # it is required

    person.page.keyboard.insert_text(" first\nsecond ")
    form.locator("[name='empty prefix']").check()
    form.get_by_label("text", exact=True).press("Enter")

    order = (
        f"Order(total=Decimal('{LONG}'), note='no note', count={10**30 + 1}, lines=[Line(price=Decimal('{LONG}'))])"
    )
    id = started_id(person)
    assert client.job(id).result(timeout=60) == f"({order}, ' first\\nsecond ', 1.0, '', None)"
    assert [job.id for job in client.jobs(function="shop/place")] == [id]


@pytest.mark.tier(3)
def test_a_misspelled_field_starts_no_job(person: Person, client: tiflow.Client):
    before = len(client.jobs(function="shop/place"))
    form = opens_form(person, "place")
    for name, value in {"netTotal": "1", "text": "a", "lines": '[{"prize": 1}]'}.items():
        form.get_by_label(name, exact=True).fill(value)
    form.get_by_role("button", name="Start job").click()

    expect(form.get_by_role("alert")).to_contain_text("lines[0].prize: is not a field of Line")
    assert "400" in person.faults.pop()
    form.get_by_label("lines", exact=True).fill("[]")
    form.get_by_label("netTotal", exact=True).fill("1,5")
    form.get_by_role("button", name="Start job").click()
    expect(form.get_by_role("alert")).to_contain_text("netTotal = ")
    assert "400" in person.faults.pop()
    assert len(client.jobs(function="shop/place")) == before
    person.finds_it_accessible()


@pytest.mark.tier(3)
def test_a_signal_keeps_its_digits(person: Person, client: tiflow.Client, cluster: Cluster, http: Http):
    by_form, by_rest, by_command = (client.function("shop/payment").start() for _ in range(3))
    value = f'{{"netTotal": {LONG}}}'

    person.opens(f"jobs/{by_form.id}", "Waits for step 1")
    person.chooses("Signal…")
    person.page.get_by_label("netTotal").fill(LONG)
    person.presses("Enter")
    http("POST", f"jobs/{by_rest.id}/signal", f'{{"name": "paid", "value": {value}}}'.encode())
    cluster.cli("job", "signal", by_command.id, "paid", value)

    assert [job.result(timeout=60) for job in (by_form, by_rest, by_command)] == [LONG] * 3


def test_a_signal_is_a_string_only_if_a_float_would_round_it(client: tiflow.Client, http: Http):
    job = client.function("shop/amounts").start()
    for number in (b"1.5", b"1123456789012345678e-18"):
        http("POST", f"jobs/{job.id}/signal", b'{"name": "amount", "value": %b}' % number)
    refused = http.send("POST", f"jobs/{client.function('shop/amounts').start().id}/signal", APPROVED)

    assert job.result(timeout=60) == [1.5, LONG]
    assert "signal approved = 1.5: must be" in refused[1]["message"]


def test_the_form_takes_json_for_a_model_with_its_own_default(person: Person, client: tiflow.Client):
    form = opens_form(person, "purge")
    expect(form.get_by_label("settings")).to_have_attribute("placeholder", "JSON")
    form.get_by_role("button", name="Start job").click()
    assert client.job(started_id(person)).result(timeout=60) is True


@pytest.mark.tier(3)
def test_a_continued_workflow_has_the_input_of_its_preview(client: tiflow.Client, cluster: Cluster, http: Http):
    job = client.function("shop/rounds").start(TEXT)
    eventually(lambda: "never" in str(http("GET", f"jobs/{job.id}/steps")["steps"]))

    for options in (["--step", "0"], ["--arguments"]):
        command = cluster.cli("job", "results", job.id, *options).stderr.split("`")[1]
        assert json.loads(cluster.cli(*command.split()[1:]).stdout) == {"text": TEXT}
    job.cancel()


@pytest.mark.tier(3)
def test_the_page_of_a_call_shows_its_input_or_how_to_read_it(person: Person, client: tiflow.Client, http: Http):
    text = TEXT * 4
    by_rest = http("POST", "apps/shop/functions/log_in/start", {"args": [text, "hush"]})["id"]
    for id in (by_rest, client.function("shop/log_in").start(text, "hush").id):
        person.opens(f"jobs/{id}", text)
        expect(person.main).not_to_contain_text("hush")

    pickled = client.function("shop/log_in").start([text, date(2026, 3, 1)], "hush")
    person.opens(f"jobs/{pickled.id}", f'tiflow.connect().job("{pickled.id}").arguments()')


def test_our_errors_show_a_viewer_no_input(visit, client: tiflow.Client, http: Http):
    order = {"netTotal": "hush info", "count": -4711}  # the masters take it for a kind of infinity
    invalid = http("POST", "apps/shop/functions/place/start?wait=30s", {"args": [order, "a"]})["id"]
    misused = http("POST", "apps/shop/functions/misuse/start?wait=30s", {"args": ["hush"]})["id"]
    waiting = client.function("shop/payment").start()
    waiting.signal("paid", order)
    forwarded = client.function("shop/forward").start("hush", waiting.id)
    viewer = with_role(http, "viewer")
    person = visit(viewer)

    for view, error in [
        (f"jobs/{invalid}", "netTotal: Input should be a valid decimal"),
        (f"jobs/{misused}", "would ignore its argument"),
        (f"jobs/{waiting.id}?tab=logs", "set a value aside"),
        (f"jobs/{forwarded.id}", "must be true or false"),
    ]:
        person.opens(view, error)
        expect(person.main).not_to_contain_text("hush")
        expect(person.main).not_to_contain_text("-4711")
    assert viewer.send("GET", f"jobs/{misused}/steps/0/arguments")[0] == 403
    waiting.cancel()


@pytest.mark.tier(3)
def test_the_values_of_a_workflow_are_whole_and_exact(person: Person, client: tiflow.Client):
    job = client.function("shop/study").start(TEXT, date(2026, 3, 1))  # a date is pickled
    expected = json.dumps(job.result(timeout=60), indent=2).replace("1e-07", "1e-7")

    person.opens(f"jobs/{job.id}?step=1", f"10: 1.0 2: {2**70 + 1} text:")
    assert person.downloads("result") == expected

    person.opens(f"jobs/{job.id}")
    person.page.reload()
    for name in ("input", "result"):
        person.chooses(f"Show all of the {name}")
        expect(person.main.get_by_role("tree", name=name)).to_contain_text(TEXT)
    assert json.loads(person.downloads("input")) == job.step_arguments(0) == {"text": TEXT, "day": "2026-03-01"}
    assert person.downloads("result") == expected
    person.finds_it_accessible()


@pytest.mark.tier(3)
@pytest.mark.parametrize("lists", [[[{"ratio": 1.0, "text": TEXT}]], [[1.0], [TEXT]]])
def test_a_failed_item_can_be_read_whole(person: Person, client: tiflow.Client, http: Http, lists: list):
    job = client.function("shop/reject").start_map(*lists)
    job.wait(timeout=60)

    person.opens(f"jobs/{job.id}?tab=errors")
    person.chooses("Log of task 0", "link")
    person.tabs_to(person.main.get_by_role("button", name="Copy the preview of the item"))
    person.chooses("Show all of the item")

    person.sees("1.0*" + TEXT)
    assert TEXT in person.downloads("item")
    assert "word" not in str(with_role(http, "viewer")("GET", f"jobs/{job.id}/tasks/0"))
    person.finds_it_accessible()


@pytest.mark.tier(3)
def test_the_results_of_a_map_can_be_downloaded(person: Person, client: tiflow.Client):
    job = client.function("shop/measure").start_map([TEXT])
    job.wait(timeout=60)
    person.opens(f"jobs/{job.id}?tab=tasks")
    assert json.loads(person.downloads("whole results", "link"))["value"]["text"] == TEXT


def test_a_caller_starts_a_scheduled_function_with_its_defaults(visit, client: tiflow.Client, http: Http):
    caller = with_role(http, "caller")
    person = visit(caller)
    opens_form(person, "report").get_by_role("button", name="Start job").click()
    assert client.job(started_id(person)).result(timeout=60) == "date"

    http("POST", "schedules", {"name": "own", "cron": "0 0 1 1 *", "job": {"argv": ["true"]}})
    assert caller.send("POST", "schedules/own/trigger")[0] == 403
    assert not client.jobs(schedule="own")

    person.opens("schedules", "own")
    expect(person.main.get_by_role("button", name="Trigger own")).to_have_count(0)
    person.chooses("Trigger shop.report")
    person.chooses("Trigger schedule")
    assert eventually(lambda: client.jobs(schedule="shop.report"))


@pytest.mark.tier(3)
def test_long_task_numbers_fit(person: Person, client: tiflow.Client):
    job = client.function("shop/reject").options(delay="1h").start_map(range(100_050))
    eventually(lambda: job.info().total)

    person.opens(f"jobs/{job.id}?tab=tasks&from=100000", "Task 100049")

    link = person.main.get_by_role("link", name="Task 100049")
    assert link.evaluate("one => one.scrollWidth <= one.clientWidth")
    job.cancel()


@pytest.mark.parametrize(
    ("text", "is_cut"),
    [("wait…", False), (f"it's {TEXT}…", False), (TEXT * 200, True)],
    ids=["short", "long", "large"],
)
def test_the_input_of_a_call_can_be_copied_and_says_whether_it_is_cut(
    person: Person, client: tiflow.Client, text: str, is_cut: bool
):
    job = client.function("shop/measure").start(text)
    job.wait()
    with person.page.expect_response(lambda response: "long_arguments" in response.url):
        person.opens(f"jobs/{job.id}", "Read the rest in Python" if is_cut else text)

    name = "Copy the preview of the input" if is_cut else "Copy the input"
    expect(person.main.get_by_role("button", name=name, exact=True)).to_be_visible()
    expect(person.main.get_by_text("Read the rest in Python")).to_have_count(int(is_cut))
