"""The setting `[executor-groups.NAME]` of masters: executors that an autoscaler starts and stops."""

import re
from collections.abc import Mapping
from typing import Annotated, Any

from msgspec import Struct

from tiflow.base.text import show
from tiflow.base.toml import Where, check_keys
from tiflow.config.dedication import DedicatedConfig, parse_dedication
from tiflow.config.settings import convert_settings
from tiflow.errors import InvalidArgument
from tiflow.spec.model import GROUP_LABEL, ExecutorGroup
from tiflow.spec.parse import check_label, parse_resources
from tiflow.spec.rules import ID_CHARS, ID_WORDS, Between
from tiflow.spec.validate import check_resources

GROUPS_MAX = 100  #: each group adds series to the metrics
SLOTS_MAX = 4_096  #: per executor


class _Table(Struct, frozen=True, forbid_unknown_fields=True):
    slots: Annotated[int, Between(1, SLOTS_MAX)] = 0  #: per executor
    labels: dict[str, str] = {}
    resources: dict[str, Any] = {}
    dedicated: DedicatedConfig = DedicatedConfig()


def parse_executor_groups(tables: Mapping[str, Any], where: Where = str) -> tuple[ExecutorGroup, ...]:
    """Return the groups in the order of the settings. Raises InvalidArgument."""
    key = where("executor-groups")
    if len(tables) > GROUPS_MAX:
        raise InvalidArgument(f"{key}: must have at most {GROUPS_MAX} groups, got {len(tables)}")
    for name, table in tables.items():
        if not re.fullmatch(ID_CHARS, name):
            raise InvalidArgument(f"{key}: the name {show(name)} must be {ID_WORDS}")
        if not isinstance(table, dict):
            raise InvalidArgument(f"{key}.{name} = {show(table)}: must be a table; write [executor-groups.NAME]")
    return tuple(_parse(name, table, f"{key}.{name}") for name, table in tables.items())


def _parse(name: str, tree: dict[str, Any], key: str) -> ExecutorGroup:
    check_keys(tree, _Table, key)
    table = convert_settings({"slots": 0} | tree, _Table, lambda inner: f"{key}.{inner}")
    for label, value in table.labels.items():
        check_label(label, value, f"{key}.labels")
    own = table.labels.get(GROUP_LABEL, name)
    if own != name:
        raise InvalidArgument(f"{key}.labels.{GROUP_LABEL} = {show(own)}: must be the name of the group; remove it")
    capacity = parse_resources(table.resources, f"{key}.resources")
    check_resources(capacity, f"{key}.resources")
    labels = table.labels | {GROUP_LABEL: name}
    dedication = parse_dedication(table.dedicated, labels, lambda inner: f"{key}.{inner}")
    return ExecutorGroup(name, table.slots, labels, capacity, dedication)
