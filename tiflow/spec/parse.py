"""Parses selectors, resources and labels from job files, settings and arguments."""

import os
import re
from collections.abc import Iterable, Mapping
from decimal import Decimal
from typing import Any

from tiflow.base.paths import absolute
from tiflow.base.sizes import parse_bytes
from tiflow.base.text import parse_pairs, show
from tiflow.errors import InvalidArgument
from tiflow.spec import model
from tiflow.spec.model import (
    AMOUNT_MAX,
    LABEL_CHARS_MAX,
    MEMORY_UNITS,
    Packages,
    Selector,
)
from tiflow.spec.rules import ID_CHARS, ID_WORDS


def parse_selector(text: str, key: str) -> Selector:
    """Parse a selector: `zone=eu`, `disk!=hdd`, `zone in eu|us`, `node~e[0-9]+`, or `gpu` if the label must exist."""
    name, tilde, pattern = text.partition("~")
    if tilde and re.fullmatch(r"[\w.-]+", name.strip()):
        return Selector(name.strip(), "regex", (pattern.strip(),))
    name, word, values = text.partition(" in ")
    if word:
        return Selector(name.strip(), "in", tuple(value.strip() for value in values.split("|")))
    for operator, op in (("!=", "neq"), ("=", "eq")):
        name, found, value = text.partition(operator)
        if found:
            if not name.strip() or not value.strip() or "=" in value:
                break
            return Selector(name.strip(), op, (value.strip(),))
    else:
        if text.strip():
            return Selector(text.strip(), "exists")
    raise InvalidArgument(
        f'{key} = "{text}": is not a selector; write "zone=eu", "disk!=hdd", "zone in eu|us", "node~e[0-9]+" for a '
        'regular expression, or "gpu" for a label that must exist'
    )


def parse_resources(amounts: Mapping[str, Any], key: str) -> dict[str, int]:
    """Parse resources such as `{"cpu": 0.5, "memory": "512MiB", "gpu": 1}`.

    The result is sorted by name, with cpu and gpu in thousandths and memory in bytes.
    """
    return {name: parse_amount(name, amounts[name], f"{key}.{name}") for name in sorted(amounts)}


def parse_amount(name: str, value: Any, key: str) -> int:
    """Parse the amount of one resource."""
    if name == "memory":
        return parse_bytes(str(value), key, 1, AMOUNT_MAX)
    whole, part, remedy = _AMOUNTS.get(name, (1, {}, "write a whole number"))
    match = re.fullmatch(r"(\d{1,16})(\.\d{1,9})?\s*([A-Za-z]*)", str(value).strip())
    unit = match[3] if match else ""
    if (
        match is None
        or isinstance(value, bool)
        or (unit and unit not in part)
        or (match[2] and not _AMOUNTS.get(name))
    ):
        raise InvalidArgument(f"{key} = {show(value)}: is not an amount of {name}; {remedy}")
    amount = Decimal(match[1] + (match[2] or "")) * (part[unit] if unit else whole)
    if amount != int(amount) and name == "cpu":
        raise InvalidArgument(f"{key} = {show(value)}: is more precise than a thousandth of a core; {remedy}")
    if amount != int(amount) and name == "gpu":
        raise InvalidArgument(f"{key} = {show(value)}: is more precise than a thousandth of a device; {remedy}")
    if not 1 <= amount <= AMOUNT_MAX:
        raise InvalidArgument(f"{key} = {show(value)}: must be greater than 0 and at most {AMOUNT_MAX}; {remedy}")
    return int(amount)


#: name → (factor for amounts without a unit, factors of the units, remedy for errors)
_AMOUNTS: dict[str, tuple[int, dict[str, int], str]] = {
    "cpu": (1_000, {"m": 1}, 'write cores, for example 0.5, or thousandths, for example "500m"'),
    "gpu": (1_000, {}, "write a number of devices, or a part of one device, for example 0.25"),
}


def check_memory_unit(options: Mapping[str, Any]) -> None:
    """Refuse a `memory` that was probably meant in megabytes, unless the running code was stored before that rule."""
    resources = options.get("resources")
    value = resources.get("memory") if isinstance(resources, Mapping) else None
    text = str(options.get("memory", value)).strip()
    if not re.fullmatch(r"\d{1,16}(\.\d+)?", text) or float(text) >= 1 << 20:
        return
    if model.running_code_follows(MEMORY_UNITS):
        raise InvalidArgument(f'memory = {text}: a number without a unit means bytes; add one, as in "{text}MiB"')


def parse_labels(pairs: Iterable[str], key: str, *, of_jobs: bool = False) -> dict[str, str]:
    """Parse labels such as `["zone=eu", "disk=ssd"]` into a dict."""
    labels = parse_pairs(pairs, key, "zone=eu")
    for label, value in labels.items():
        check_label(label, "" if of_jobs else value, key)  # a job may have any text as a value
    return labels


def check_label(label: str, value: str, key: str) -> None:
    """Raise InvalidArgument unless the name and the value of a label are valid."""
    if not re.fullmatch(ID_CHARS, label):
        raise InvalidArgument(f"{key}: the label name {show(label)} must be {ID_WORDS}")
    if len(value) > LABEL_CHARS_MAX or not value.isprintable():
        raise InvalidArgument(
            f"{key}: the value of {label} must be at most {LABEL_CHARS_MAX} printable characters, on one line"
        )


_is_known_file = re.compile(
    r"(\S*/)?(requirements[\w-]*\.(txt|in)|pyproject\.toml|uv\.lock|environment\.ya?ml)"
).fullmatch


def parse_packages(value: str | list[str], directory: str | None) -> Packages:
    """Convert the option `packages`. Paths are relative to `directory`, which is None if the job comes from another
    machine. Raises InvalidArgument."""
    given = f"packages = {value!r:.80}"
    if isinstance(value, list):
        if file := next(filter(_is_known_file, value), None):
            raise InvalidArgument(f'{given}: contains a file; write packages = "{file}", without a list')
        return Packages(requirements=tuple(value))
    if value.endswith((".yml", ".yaml")) and value != "ruamel.yaml":
        raise InvalidArgument(
            f"{given}: conda files are not supported; list the packages, or create the environment on the "
            "executors and specify its path"
        )
    if os.path.basename(value) in ("Pipfile", "setup.py", "setup.cfg"):
        raise InvalidArgument(f"{given}: this format is not supported; export it to a requirements file")
    is_file = value.endswith((".txt", ".in", ".toml", ".lock"))
    if not is_file and re.fullmatch(ID_CHARS, value):
        return Packages(prebuilt=value)
    if not is_file and (value in ("", ".") or re.search(r"^[^/]*[=<>\[@, ]", value)):
        raise InvalidArgument(
            f'{given}: must be a list of packages, such as ["numpy==2.*"], a requirements file, pyproject.toml, '
            "uv.lock, or the path or name of a prebuilt environment"
        )
    if directory is None and (is_file or not value.startswith("/")):
        raise InvalidArgument(f"{given}: files of the client cannot be read here; list the packages")
    path = absolute(os.path.expanduser(value), directory or "/")
    if is_file:
        return Packages(file=path)
    return Packages(prebuilt=path)
