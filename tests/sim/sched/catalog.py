"""The functions, limits and machines of the simulated cluster. The oracle reads options here, not in the state."""

from tiflow.sched.state.cluster import Template
from tiflow.sched.state.options import CallOptions, overridden
from tiflow.spec.limits import LimitSpec, Rate
from tiflow.spec.model import Dedication, Selector

PROJECTS = ("default", "team")
APP = "app"  #: belongs to the first project
CUSTOMERS = ("ann", "bob", "eve")
COSTS = (0, 1, 2, 3, 9)
GANG_MAX = 3
ONCE = "once-short"  #: is not one of TASKS, because only some schedules use it
GRACE_MS = 2_000
RATE_WINDOW_MS = 400
#: by name, the labels and the capacity. The first machine suits every call.
MACHINES = {
    "e0": ({"zone": "a", "disk": "ssd"}, {"cpu": 4_000, "gpu": 2_000, "license": 1}),
    "e1": ({"zone": "b", "disk": "ssd"}, {"cpu": 2_000, "gpu": 1_000}),
    "e2": ({"zone": "b"}, {}),
}
#: by machine, the dedications that it goes through as it restarts
DEDICATIONS = {
    "e0": (None,),
    "e1": (Dedication(label="disk"), None, Dedication(("default",), "disk")),
    "e2": (Dedication(("team",)), Dedication(("default",)), None),
}


def _limits(project):
    specs = (
        LimitSpec(f"{project}:cap", concurrency=2),
        LimitSpec(f"{project}:each", concurrency=1, key="customer"),
        LimitSpec(f"{project}:rate", rate=Rate(3, RATE_WINDOW_MS)),
        LimitSpec(f"{project}:rate-each", rate=Rate(2, RATE_WINDOW_MS), key="customer"),
        LimitSpec(f"{project}:line", concurrency=1, key="customer", ordered=True),
        LimitSpec(f"{project}:flows", concurrency=2),
        LimitSpec(f"{project}:wide", concurrency=5, key="customer"),
    )
    return {spec.name: spec for spec in specs}


def _limits_with_cost(project):
    specs = (
        LimitSpec(f"{project}:tokens", rate=Rate(12, RATE_WINDOW_MS), cost="tokens"),
        LimitSpec(f"{project}:tokens-each", rate=Rate(max(COSTS), RATE_WINDOW_MS), key="customer", cost="tokens"),
        LimitSpec(f"{project}:few-tokens", rate=Rate(10, RATE_WINDOW_MS), cost="tokens"),
    )
    return {spec.name: spec for spec in specs}


PLAIN_LIMITS = {name: spec for project in PROJECTS for name, spec in _limits(project).items()}
LIMITS = PLAIN_LIMITS | {name: spec for project in PROJECTS for name, spec in _limits_with_cost(project).items()}


def _template(name, project="default", *, limits=(), **options):
    specs = tuple(LIMITS[f"{project}:{limit}"] for limit in limits)
    defaults = {"retries": 1, "backoff_ms": 50, "backoff_max_ms": 500, "grace_ms": GRACE_MS}
    options = CallOptions(limits=specs, **(defaults | options))
    return Template(name, "", options, is_workflow=name.endswith("flow"), project=project)


_SCRIPTS = {
    "plain": {},
    "short": {},
    "medium": {},
    ONCE: {"at_most_once": True},
    "wide": {"limits": ("wide",)},
    "async": {"calls_per_worker": 3},
    "async-capped": {"calls_per_worker": 2, "limits": ("cap",)},
    "capped": {"limits": ("cap",)},
    "keyed": {"limits": ("each",)},
    "ordered": {"limits": ("line",)},
    "ordered-capped": {"limits": ("cap", "line"), "calls_per_worker": 2},
    "rated": {"limits": ("rate",)},
    "limited": {"limits": ("cap", "each", "rate-each")},
    "api": {"limits": ("tokens",), "calls_per_worker": 3},
    "keyed-api": {"limits": ("tokens", "few-tokens", "wide")},
    "metered-api": {"limits": ("tokens", "tokens-each")},
    "fraction": {"resources": (("gpu", 400),)},
    "gpu": {"resources": (("cpu", 1_000), ("gpu", 1_000))},
    "large": {"resources": (("cpu", 3_000), ("gpu", 2_000))},
    "licensed": {"resources": (("license", 1),), "strategy": "binpack"},
    "picky": {"selectors": (Selector("disk", "eq", ("ssd",)),)},
    "narrow": {"max_per_executor": 1, "spread_over": "zone"},
    "gang": {"gang": True, "resources": (("cpu", 1_000),)},
    "flow": {},
    "capped-flow": {"limits": ("flows",)},
}
SCRIPTS = {
    f"{project}:{name}": _template(f"{project}:{name}", project, **options)
    for project in PROJECTS
    for name, options in _SCRIPTS.items()
}
#: A deploy can add a limit with keys, remove a function, and turn a map into a gang.
VERSIONS = {
    "v1": (_template("app/short"), _template("app/gang"), _template("app/flow")),
    "v2": (_template("app/short", limits=("each",)), _template("app/gang", gang=True), _template("app/flow")),
    "v3": (_template("app/gang", calls_per_worker=2), _template("app/flow")),
}
TASKS = (*(name for name in _SCRIPTS if not name.endswith(("gang", "flow", "api", ONCE))), "app/short")
API_TASKS = tuple(name for name in _SCRIPTS if name.endswith("api"))  #: only schedules with `has_apis` use them
_TEMPLATES = {(name, ""): template for name, template in SCRIPTS.items()} | {
    (template.name, version): template for version, templates in VERSIONS.items() for template in templates
}


def function_in(project, name):
    """Return the full name of a function. A project without the app uses a script instead."""
    if project != PROJECTS[0] or not name.startswith(f"{APP}/"):
        return f"{project}:{name.removeprefix(f'{APP}/')}"
    return name


def options_of(request, version):
    options = _TEMPLATES[request.function, version].options
    if request.overrides is None:
        return options
    return overridden(options, request.overrides)
