"""The keys of `[tool.tiflow]` for a Celery application. The machine that deploys does not need Celery itself."""

from typing import Any, Literal

from msgspec import Struct

from tiflow.base.arguments import check_type
from tiflow.base.suggestions import suggest
from tiflow.base.text import show
from tiflow.errors import InvalidArgument
from tiflow.spec.deployed.apps import check_app_name
from tiflow.spec.limit_option import parse_limits
from tiflow.spec.option_kinds import KINDS, Table
from tiflow.spec.options import START, check_options

CELERY_KEYS = ("celery", "queues", "priorities", "beat")
_QUEUE_OPTIONS = tuple(name for name, kind in KINDS.items() if Table.QUEUES in kind.tables)


class CelerySettings(Struct, frozen=True):
    target: str  #: the application, as `celery --app` takes it
    queues: dict[str, dict[str, Any]] = {}  #: the options for the messages of each queue, or only its `app`
    priorities: Literal["redis", "rabbitmq"] | None = None  #: None: Celery's settings decide
    beat: bool = False


def parse_celery(table: dict[str, Any]) -> CelerySettings | None:
    """Return None if the app has no Celery application. Raises InvalidArgument."""
    if "celery" not in table:
        for key in CELERY_KEYS:
            if key in table:
                raise InvalidArgument(f'{key}: applies only to Celery; add celery = "shop.celery:app", or remove it')
        return None
    target = table["celery"]
    check_type("celery", target, str)
    if not all(map(str.isidentifier, target.replace(":", ".", 1).split("."))):
        raise InvalidArgument(f'celery = {show(target)}: must name the application, such as "shop.celery:app"')
    check_type("beat", table.get("beat", False), bool)
    check_type("priorities", table.get("priorities", "redis"), Literal["redis", "rabbitmq"])
    check_type("queues", table.get("queues", {}), dict[str, dict[str, Any]])
    queues = {name: _queue_options(f"queues.{name}", written) for name, written in table.get("queues", {}).items()}
    for name, options in queues.items():
        if "app" in options and options["app"] == table.get("app"):
            raise InvalidArgument(f"queues.{name}.app = {show(options['app'])}: must name another app; remove it")
    return CelerySettings(target, queues, table.get("priorities"), table.get("beat", False))


def _queue_options(prefix: str, written: dict[str, Any]) -> dict[str, Any]:
    options = {key.replace("-", "_"): value for key, value in written.items()}
    if "app" in options:
        _check_queue_of_other_app(prefix, options)
        return options
    for key in options:
        if key not in _QUEUE_OPTIONS:
            remedy = suggest(key, (*_QUEUE_OPTIONS, "app"))
            raise InvalidArgument(f"{prefix}.{key}: is not an option of a queue; {remedy}")
    options = check_options(options, START, lambda key: f"{prefix}.{key}")
    if any(limit.parameters for limit in parse_limits(options.get("limit", []), f"{prefix}.limit")):
        raise InvalidArgument(
            f"{prefix}.limit: the masters cannot read the arguments of a Celery task; remove key and cost"
        )
    return options


def _check_queue_of_other_app(prefix: str, options: dict[str, Any]) -> None:
    app = options["app"]
    check_type(f"{prefix}.app", app, str)
    check_app_name(f"{prefix}.app", app)
    for key in options:
        if key != "app":
            raise InvalidArgument(f"{prefix}.{key}: the app {app} consumes this queue; set the option in that app")
