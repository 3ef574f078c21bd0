"""Which problems a destination is told, when, and in which words."""

from collections.abc import Callable, Iterable
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tests.unit.master.api.support import Master
from tests.unit.master.views.support import Viewed
from tests.unit.views.overviews import HEALTHY, NOBODY
from tiflow.client.admin.alerts import Alerts
from tiflow.daemon.disks import is_disk_filling
from tiflow.errors import InvalidArgument, NotFound
from tiflow.master.alerts import messages, rules
from tiflow.master.alerts.delivery import without_url
from tiflow.master.alerts.findings import Finding, findings_of
from tiflow.master.backups import backup_check
from tiflow.sched.actions import workflows
from tiflow.sched.actions.admin import destinations, projects, secrets
from tiflow.sched.actions.inputs import InputSource
from tiflow.sched.state.access import Destination, Secret
from tiflow.sched.state.calls import CallRequest, Code
from tiflow.sched.state.cluster import Project
from tiflow.spec.steps import StepSpec
from tiflow.views.overview import Alert, Problem, SimilarFailures

MINUTE, HOUR = 60, 3_600
DOWN = Finding("down", Alert("warning", "masters", "master m2 is down", ""))
OUTAGE = Finding("outage", Alert("critical", "executors", "no executor is alive", ""))
SIMILAR = SimilarFailures("5f", "shop", "docs/convert", "", "", 0)
FAILED = Problem("job", "shop:j1", "failed", "ValueError: 'ada' is no PDF", revision=7, similar=SIMILAR)


def failure(key: object = "failure", growth: int = 1) -> Finding:
    return Finding(key, Alert("warning", "failed", "", ""), is_event=True, growth=growth)


def sent(
    findings_at: Callable[[int], Iterable[Finding]],
    until_s: int,
    works_from_s: int = 0,
    step_s: int = 10,
    inherited: Iterable[Finding] = (),
    blind_until_s: int = 0,
) -> dict[int, list]:
    """Return the keys in each delivered message, by its time."""
    announcements, delivered = rules.Announcements(rules.PACE_S, [one.as_told() for one in inherited]), {}
    for now_s in range(0, until_s, step_s):
        announcements.observe(findings_at(now_s), now_s, lambda key, at_s=now_s: at_s < blind_until_s)
        due, ended = announcements.due(now_s)
        if (due or ended) and now_s < works_from_s:
            announcements.failed(now_s)
        elif due or ended:
            announcements.delivered(due, ended, now_s)
            delivered[now_s] = [one.key for one in due] + [f"end of {one.key}" for one in ended]
    return delivered


def test_a_problem_is_announced_once():
    assert sent(lambda now_s: [failure(), DOWN], 3 * HOUR) == {10: ["failure"], 70: ["down"]}


def test_a_growing_problem_is_repeated_hourly_until_all_of_its_growth_is_told():
    times_s = list(sent(lambda now_s: [failure(growth=min(now_s, 90 * MINUTE))], 4 * HOUR))

    assert times_s == [10, HOUR + 20, 2 * HOUR + 30]


def test_a_short_condition_alerts_nobody():
    assert not sent(lambda now_s: [DOWN] * (now_s % 100 < 50), HOUR)


def test_a_problem_that_returns_is_announced_again():
    assert list(sent(lambda now_s: [DOWN] * (now_s < 100 or now_s >= 600), 2 * HOUR)) == [70, 170, 670]
    assert list(sent(lambda now_s: [failure()] * (now_s < 100 or now_s >= 900), 2 * HOUR)) == [10, 910]


@pytest.mark.parametrize("finding", [DOWN, OUTAGE])
@pytest.mark.parametrize(("period_s", "count"), [(120, 1), (300, 3), (1_200, 7)])
def test_a_flapping_condition_soon_stays_open_and_ends_at_last(finding: Finding, period_s: int, count: int):
    delivered = sent(lambda now_s: [finding] * (now_s % period_s < 100 and now_s < 4 * HOUR), 6 * HOUR)

    assert len(delivered) <= count + 1
    assert list(delivered.values())[-2:] == [[finding.key], [f"end of {finding.key}"]]


def test_a_new_leader_repeats_nothing_and_ends_only_what_it_knows_to_be_over():
    known = [DOWN, failure()]

    assert not sent(lambda now_s: known * (now_s > 150), HOUR, inherited=known)
    assert sent(lambda now_s: [], HOUR, inherited=known) == {200: ["end of down"]}
    assert sent(lambda now_s: [], HOUR, inherited=known, blind_until_s=1_000) == {1_190: ["end of down"]}


def test_a_warning_is_repeated_once_if_it_becomes_critical():
    idle = replace(OUTAGE, alert=replace(OUTAGE.alert, level="warning"))

    assert list(sent(lambda now_s: [idle if now_s % 600 < 300 else OUTAGE], HOUR)) == [70, 370]


@pytest.mark.parametrize(
    ("free_gib", "total_gib", "warns"), [(2, 20, True), (3, 20, False), (9, 500, True), (20, 4_000, False)]
)
def test_a_disk_warns_early_unless_it_has_plenty_of_room(free_gib: int, total_gib: int, warns: bool):
    assert is_disk_filling(free_gib << 30, total_gib << 30, 64 << 20) is warns


def test_a_job_that_is_listed_only_between_its_attempts_does_not_return_each_time():
    assert list(sent(lambda now_s: [failure(growth=now_s)] * (now_s % 300 == 0), HOUR)) == [10]


def test_ten_thousand_different_failures_make_a_few_messages_and_none_is_left_out():
    def failures(now_s: int) -> list[Finding]:
        return [failure((now_s, number)) for number in range(200 * (now_s < 50 * MINUTE))]

    delivered = sent(failures, 2 * HOUR, step_s=MINUTE)

    assert len(delivered) == 7
    assert sum(map(len, delivered.values())) == 10_000


def test_an_outage_does_not_wait_for_the_pace():
    delivered = sent(lambda now_s: [failure(now_s), *[OUTAGE] * (now_s >= 300)], 600)

    assert [at_s for at_s, keys in delivered.items() if "outage" in keys] == [360]


def test_a_failed_delivery_is_repeated_although_the_problem_has_ended():
    (at_s, keys), (_, ends) = sent(lambda now_s: [DOWN] * (now_s < 100), 3 * HOUR, works_from_s=2 * HOUR).items()

    assert keys + ends == ["down", "end of down"]
    assert at_s <= 2 * HOUR + rules.RETRY_S_MAX


def test_what_happens_during_a_delivery_is_sent_afterwards():
    announcements = rules.Announcements(rules.PACE_S)
    announcements.observe([failure()], 0)
    due = announcements.due(10)
    announcements.observe([failure(growth=2), failure("other")], 20)
    announcements.delivered(*due, 30)
    announcements.observe([failure(growth=2)], 30 + HOUR)

    assert [one.key for one in announcements.due(30 + HOUR)[0]] == ["other", "failure"]


async def test_findings_keep_their_keys_while_their_numbers_change():
    async def keys(count: int) -> list:
        waiting = [Problem("job", f"shop:w{count}-{number}", "waiting", "no slot") for number in range(count)]
        failed = replace(FAILED, name=f"shop:j{count}", similar=replace(SIMILAR, count=count))
        retry = replace(FAILED, state="retrying", is_minor=True)
        status = replace(HEALTHY, executors=NOBODY, tasks_waiting=count, problems=(failed, retry, *waiting))
        found = await findings_of(status)
        assert [(one.alert.topic, one.project) for one in found] == [
            ("executors", ""),
            ("failed", "shop"),
            ("waiting", "shop"),
        ]
        return [one.key for one in found]

    assert await keys(1) == await keys(20)


@pytest.mark.parametrize(("show_values", "error"), [(True, "ValueError: 'ada' is no PDF"), (False, "ValueError")])
async def test_a_message_names_the_function_and_links_to_the_job(show_values: bool, error: str):
    (finding,) = await findings_of(replace(HEALTHY, problems=(FAILED,)))

    text = messages.describe(messages.Origin("prod", "https://h/"), finding, show_values=show_values)

    assert text.splitlines() == [
        f"1 job of docs/convert in project shop (shop:j1) failed: {error}",
        "https://h/#/jobs/shop%3Aj1",
        "tiflow job get shop:j1",
    ]


@pytest.mark.parametrize(("arguments", "is_shown"), [("card='4242'", True), (None, False)])
async def test_a_message_hides_the_error_of_a_step_that_hides_its_values(arguments: str | None, is_shown: bool):
    master = Master()
    master.function("charge", retries=0)
    master.join(slots=2)
    uid = master.start(master.function("order", is_workflow=True, retries=0), id="a")
    spec = StepSpec(1, "call", "charge", arguments=arguments)
    master.run(workflows.begin_call, workflows.LeaseHolder(uid, master[uid].lease.fence), spec, CallRequest("charge"))
    master.report(master.running()[1], Code.RAISED, message="ValueError: 4242")
    master.report(uid, Code.RAISED, message="ValueError: 4242")

    problem = master.context.job_index.failed.by_uid[uid]

    assert await messages._shows_values(master.context, problem) is is_shown


async def test_a_message_does_not_point_to_a_job_that_is_not_kept():
    (finding,) = await findings_of(replace(HEALTHY, problems=(replace(FAILED, is_kept=False),)))

    text = messages.describe(messages.Origin("prod", "https://h/"), finding, show_values=True)

    assert text.splitlines()[1:] == ["https://h/"]


@pytest.mark.parametrize(("arguments", "is_shown"), [("card='4242'", True), (None, False)])
async def test_a_message_hides_the_error_of_a_started_job_too(arguments: str | None, is_shown: bool):
    master = Master()
    master.function("charge", retries=0)
    master.join(slots=2)
    uid = master.start(master.function("order", is_workflow=True, retries=0), id="a")
    holder = workflows.LeaseHolder(uid, master[uid].lease.fence)
    start = StepSpec(1, "start", "charge", arguments=arguments)
    master.run(workflows.start_job, holder, start, CallRequest("charge", id="b"))
    started = InputSource(master.state.index.jobs["b"])
    master.run(workflows.await_job, holder, StepSpec(2, "await", "charge", needs=(1,)), started)
    master.report(started.uid, Code.RAISED, message="ValueError: 4242")
    master.report(uid, Code.RAISED, message="ValueError: 4242")

    problem = master.context.job_index.failed.by_uid[uid]

    assert await messages._shows_values(master.context, problem) is is_shown


def test_many_failures_do_not_push_other_problems_out_of_a_message():
    shown = messages.most_important([*map(failure, range(100)), DOWN, OUTAGE])

    assert [one.key for one in shown] == ["outage", 0, "down", 1, 2]


def test_text_from_a_job_has_no_mentions_markup_links_or_passwords():
    hostile = "<!channel> @everyone <@U1> [a](http://ada:pw@evil.test) *b* _c_ `d` ~e~ ||f||\n# g\u202e send_mail"

    text = messages.harmless(hostile)

    assert not set(text) & set("<>@[]*`~|#\n\u202e")
    assert not [part for part in ("://", "pw", "_c_") if part in text]
    assert text.endswith("send_mail")
    assert len(messages.harmless("x" * 10_000)) < 300


def test_an_error_shows_no_part_of_the_url():
    text = without_url("POST /hook/T0KEN as ada with p@ss word failed", "json://ada:p%40ss%20word@host/hook/T0KEN")

    assert not [part for part in ("T0KEN", "ada", "word") if part in text]
    assert text.endswith("failed")


@pytest.mark.parametrize("method", [Alerts.test, Alerts.remove])
def test_a_url_in_the_place_of_a_name_does_not_reach_the_audit_log(method: Callable):
    masters = Mock()

    with pytest.raises(InvalidArgument, match="not a URL") as refusal:
        method(Alerts(masters), "slack://T0KEN/#ops")

    assert "T0KEN" not in str(refusal.value)
    assert not masters.mock_calls


def test_a_url_is_hidden_from_jobs_and_deleted_with_its_project():
    cluster, destination = Viewed(), Destination("ops", "slack", "shop")
    cluster.run(projects.set_project, Project("shop"))
    url = Secret(destination.secret_name, "key", b"sealed")
    cluster.run(destinations.add_destination, destination, url)

    with pytest.raises(NotFound):
        secrets.find_secret(cluster.state, "shop", destination.secret_name)
    (without_key,) = backup_check.problems(cluster.state, Mock(key_ids=None))
    assert "`tiflow alert remove ops`" in without_key.remedy
    cluster.run(projects.delete_project, "shop")
    assert not cluster.state.destinations
    assert not cluster.state.secrets
