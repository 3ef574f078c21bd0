"""Converts apps to the values that clients see, and compares their versions."""

import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import accumulate
from typing import Any, NamedTuple

from msgspec import MsgspecError, Raw, msgpack
from msgspec.structs import replace

from tiflow.base import terminal
from tiflow.errors import NotFound, escape
from tiflow.master.admission.apps import AdmittedVersion
from tiflow.master.translation import payloads
from tiflow.master.views.job_index import JobIndex
from tiflow.sched.state.calls import Phase
from tiflow.sched.state.cluster import App, Deploy, Release
from tiflow.sched.state.state import State
from tiflow.spec import cron, packages
from tiflow.spec.deployed.apps import APP_VARIABLE, WHY_OFF, AppFunction, AppVersion, app_of, schedule_name
from tiflow.spec.deployed.celery_messages import Catalog, function_name
from tiflow.spec.deployed.signatures import signature_text
from tiflow.spec.limits import LimitSpec
from tiflow.spec.model import INTERPRETERS_LABEL
from tiflow.spec.names import bare
from tiflow.views.apps import INSTALLED_CODE, AppInfo, Change, DeployInfo, Deployment, FunctionInfo, VersionInfo

SUMMARY_BYTES_MAX = 4_096  #: of the changes that the history keeps for one deploy
CHANGE_CHARS_MAX = 300  #: of the name and of the detail of a change

#: Matches the JSON of a number, a switch, a duration or a size. Other values of options may be secret.
_is_plain_value = re.compile(
    rb'[\d.e+-]{1,20}|true|false|null|"(\d{1,4}[dhm] ?){,3}[\d.]{1,12} ?[A-Za-z]{1,3}"'
).fullmatch
_decode_files = msgpack.Decoder(dict[str, str]).decode
decode_summary = msgpack.Decoder(tuple[tuple[Change, ...], int]).decode


def app_info(state: State, app: App, job_index: JobIndex, running: Counter[str]) -> AppInfo:
    """Return the view of an app, with its versions and functions. `running` is the result of `running_calls`."""
    releases = [state.releases[app.name, version] for version in app.versions]
    current, jobs = releases[0], job_index.jobs_of_app(app.name)
    jobs[current.version] += jobs.pop("", 0)
    versions = tuple(
        VersionInfo(one.version, one.at_ms, one.by, _size_bytes(payloads.code_of(one)), jobs[one.version])
        for one in releases
    )
    titles = titles_of(current)
    functions = tuple(
        function_info(name.partition("/")[2], payloads.function_of(state.templates[name, current.version]), titles)
        for name in sorted(current.functions)
    )
    return AppInfo(
        app.name,
        app.project,
        current.version,
        app.deploy,
        functions,
        versions,
        jobs.total(),
        paused=app.is_paused,
        running=running[app.name],
        paused_functions=tuple(name.partition("/")[2] for name in app.paused_functions),
        schedules_off=WHY_OFF[app.schedules_off],
    )


def running_calls(state: State) -> Counter[str]:
    """Count the calls that are on an executor by the key of their app, including steps and submitted calls."""
    running = Counter[str]()
    for function in {state.calls[uid].request.function for uid in state.index.fences.values()}:
        count = state.index.counts[function, Phase.RUNNING]
        if not count:
            continue
        if payloads.is_deployed(function):
            running[function.partition("/")[0]] += count
        elif function in state.index.current:
            template = state.index.current[function]
            running[app_of(payloads.task_spec_of_template(state, template), template.project)] += count
    return running


def schedules_in_words(admitted: AdmittedVersion) -> Iterator[tuple[str, str]]:
    """Yield `Deployment.schedules`."""
    for name, function in admitted.version.functions.items():
        if timing := function.timing:
            yield schedule_name(bare(admitted.release.app), name), cron.in_words(timing.cron, timing.timezone)


def with_switch(state: State, done: Deployment) -> Deployment:
    """Say which schedules of a deployed app are off, and which others still call its functions."""
    why = WHY_OFF[state.apps[done.name].schedules_off]
    if not why:
        return done
    schedules = [one for one in state.schedules.values() if one.request.function.startswith(f"{done.name}/")]
    off = {bare(one.name): why for one in schedules if one.off}
    done = replace(done, schedules=tuple(one for one in done.schedules if one[0] not in off), off_schedules=off)
    if others := sorted(bare(one.name) for one in schedules if not (one.app or one.is_paused)):
        listed = ", ".join(others[:5]) + ", …" * (len(others) > 5)
        warning = f"these schedules do not belong to the app, so they still start runs: {listed}; pause them"
        return replace(done, warnings=(*done.warnings, warning))
    return done


def titles_of(release: Release) -> dict[str, str]:
    """Return `FunctionInfo.title` by the name of the function."""
    try:
        tasks = msgpack.decode(payloads.code_of(release).catalog, type=Catalog).tasks
    except (MsgspecError, RecursionError):  # it is no Celery app
        return {}
    return {name: escape(task)[:CHANGE_CHARS_MAX] for task in tasks if (name := function_name(task)) != task}


def function_info(name: str, function: AppFunction, titles: Mapping[str, str]) -> FunctionInfo:
    return FunctionInfo(
        name,
        _kind(function),
        function.target,
        signature_text(function.parameters),
        function.timing.cron if function.timing else "",
        tuple(use.limit.name for use in function.job.task.limits),
        function.summary,
        title=titles.get(name, ""),
    )


def _kind(function: AppFunction) -> str:
    return "workflow" if function.is_workflow else "task"


def _size_bytes(version: AppVersion) -> int:
    return sum(attachment.blob.size_bytes for attachment in version.code.attachments)


def deploy_info(row: Deploy) -> DeployInfo:
    return DeployInfo(
        row.number, row.version, row.previous, row.at_ms, row.by, row.commit, row.is_rollback, row.reason
    )


def find_deploy(app: str, deploys: list[Deploy], version: str, number: int) -> Deploy:
    """Return the first deploy with this version and this number, each of which is optional. Raises NotFound."""
    for row in deploys:
        if version in ("", row.version) and number in (0, row.number):
            return row
    wanted = number or f"of version {version[:80]}"
    raise NotFound(f"app {app} has no deploy {wanted} in its history; `tiflow app get {app} -o wide` lists them")


def encode_summary(found: tuple[Change, ...]) -> bytes:
    """Encode a deploy's changes for the app's history: as many as fit, and the number of changes left out."""
    sizes = accumulate(len(msgpack.encode(change)) for change in found)
    kept = bisect_right(list(sizes), SUMMARY_BYTES_MAX)
    return msgpack.encode((found[:kept], len(found) - kept))


class _Part(NamedTuple):
    """One declaration of an app version, in the form in which two versions are compared."""

    text: str  #: its description for people
    content: Any  #: the value to compare; for a dict, the names of the differing entries are shown instead of `text`


def changes(old: AdmittedVersion | None, new: AdmittedVersion) -> tuple[Change, ...]:
    """Return what a version adds, changes and removes. Files come last, because a long list may be cut off."""
    names_files = bool(old and old.release.files and new.release.files)
    before = dict(_parts(old, names_files=names_files)) if old else {}
    after = dict(_parts(new, names_files=names_files))
    found = []
    for key in sorted(before | after, key=lambda key: (key[0] == "file", key)):
        if key not in before:
            action, detail = "add", after[key].text
        elif key not in after:
            action, detail = "remove", ""
        elif before[key].content != after[key].content:
            action, detail = "change", _difference(before[key], after[key])
        else:
            continue
        kind, name = key
        found.append(Change(action, kind, escape(name)[:CHANGE_CHARS_MAX], escape(detail)[:CHANGE_CHARS_MAX]))
    return tuple(found)


def _difference(old: _Part, new: _Part) -> str:
    if isinstance(new.content, Mapping):
        entries = ((key, old.content.get(key), new.content.get(key)) for key in old.content | new.content)
        return ", ".join(_entry_text(key, before, after) for key, before, after in entries if before != after)
    if old.text == new.text:
        return new.text
    return f"{old.text} -> {new.text}"


def _entry_text(key: str, *values: object) -> str:
    """Name a setting that differs between two app versions. Add both values only if they are harmless options."""
    texts = []
    for value in values:
        if value is None:
            texts.append("default")
        elif isinstance(value, Raw) and _is_plain_value(bytes(value)):
            texts.append(bytes(value).decode().strip('"'))
        else:
            return key
    return f"{key} {' -> '.join(texts)}"


def _parts(admitted: AdmittedVersion, *, names_files: bool) -> Iterator[tuple[tuple[str, str], _Part]]:
    """Yield the kind and the name of each part of a version, with the part."""
    app, version = bare(admitted.release.app), admitted.version
    for name, function in version.functions.items():
        content = {
            "kind": _kind(function),
            "module": function.target,
            "parameters": function.parameters,
            "code": function.checksum,
        }
        text = _kind(function) + signature_text(function.parameters)
        yield ("function", name), _Part(text, content | function.option_texts())
        if timing := function.timing:
            text = f"{timing.cron} ({timing.timezone}, overlap {timing.overlap}, missed {timing.missed})"
            yield ("schedule", schedule_name(app, name)), _Part(text, timing)
    for limit in version.limits():
        yield ("limit", limit.name), _Part(_limit_text(limit), limit)
    code = version.code
    files = [attachment for attachment in code.attachments if attachment.role != "packages"]
    if names_files:
        for name, checksum in _decode_files(admitted.release.files).items():
            yield ("file", name), _Part("", checksum)
    elif files:
        yield ("app", "files"), _Part(terminal.size(_size_bytes(version)), files)
    env = {name: value for name, value in code.env.items() if name != APP_VARIABLE}
    selectors = [selector for selector in code.selectors if selector.key != INTERPRETERS_LABEL]
    settings = {
        "env": _Part(", ".join(env), env),
        "secrets": _Part(", ".join(code.secrets), code.secrets),
        INSTALLED_CODE: _Part(", ".join(version.installed_modules) or "packages", version.installed_digest),
        "image": _Part(code.image, code.image),
        "setup": _Part(code.setup, code.setup),
        "selectors": _Part(", ".join(selector.key for selector in selectors), selectors),
    }
    if code.packages is not None:
        settings["packages"] = _Part(packages.describe(code.packages), (code.packages, packages.files_of(code)))
    for name, part in settings.items():
        if part.content:
            yield ("setting", name), part


def _limit_text(limit: LimitSpec) -> str:
    parts = []
    if limit.concurrency:
        parts.append(f"concurrency {limit.concurrency}")
    if limit.rate is not None:
        parts.append(f"{limit.rate.count} {limit.cost or 'starts'} in {limit.rate.window_ms / 1_000:g} s")
    if limit.key:
        parts.append(f"per {limit.key}")
    if limit.ordered:
        parts.append("ordered")
    return ", ".join(parts)
