"""The patterns of gitignore(5).

As in git, a pattern is compared with one file or directory, and says nothing of what that contains: the caller does
not enter ignored directories.
"""

import os
import re
from collections.abc import Iterator
from typing import NamedTuple

from tiflow.spec.paths import with_slashes

_TOKEN = re.compile(
    r"(?P<directories>(?<![^/])\*\*+/)|(?P<rest>(?<![^/])\*\*+\Z)|(?P<name>\*+)|(?P<one>\?)"
    r"|\[(?P<negation>[!^]?+)(?P<set>\]?+(?:\[:\w*:\]|\\.|[^\]\\])*+)\]|(?P<invalid>\[|\\\Z)|\\?(?P<literal>.)",
    re.DOTALL,
)
_WILDCARDS = {"directories": "(?:[^/]+/)*", "rest": ".+", "name": "[^/]*", "one": "[^/]", "invalid": "(?!)"}
_MEMBER = re.compile(r"\[:(\w*):\]|\\?(.)(?:-\\?(.))?", re.DOTALL)
_CLASSES = {
    "alnum": "a-zA-Z0-9", "alpha": "a-zA-Z", "blank": r" \t", "cntrl": r"\0-\x1f\x7f", "digit": "0-9", "graph": "!-~",
    "lower": "a-z", "print": " -~", "punct": r"!-/:-@\[-`{-~", "space": r" \t\n\r", "upper": "A-Z",
    "xdigit": "0-9a-fA-F",
}  # fmt: skip
_TRIMMED = re.compile(r"(?:\\.?|[^\\ ]| +(?=[^ ]))*", re.DOTALL)
_BYTES = "latin-1"  #: git compares bytes


class Rule(NamedTuple):
    directory: str  #: of its file, with a slash at the end
    pattern: re.Pattern[str]
    ignores: bool
    only_directories: bool


def parse(text: bytes, directory: str) -> Iterator[Rule]:
    """Yield the rules of an ignore file that applies to a directory."""
    for whole in text.removeprefix(b"\xef\xbb\xbf").decode(_BYTES).split("\n"):
        line = _TRIMMED.findall(whole.removesuffix("\r"))[0]
        if (pattern := line.removeprefix("!").removesuffix("/")) and not line.startswith("#"):
            tokens = _TOKEN.finditer(pattern.removeprefix("/") if "/" in pattern else f"**/{pattern}")
            expression = re.compile("".join(map(_translate, tokens)), re.DOTALL)
            yield Rule(os.path.join(directory, ""), expression, not line.startswith("!"), line.endswith("/"))


def is_ignored(path: str, rules: tuple[Rule, ...], *, is_directory: bool) -> bool:
    """The last rule that matches decides."""
    directory = name = ""
    for rule in reversed(rules):
        if rule.directory != directory:
            directory = rule.directory
            name = os.fsencode(with_slashes(path.removeprefix(directory))).decode(_BYTES)
        if (is_directory or not rule.only_directories) and rule.pattern.fullmatch(name):
            return rule.ignores
    return False


def _translate(token: re.Match[str]) -> str:
    if token.lastgroup != "set":
        return _WILDCARDS.get(token.lastgroup or "") or re.escape(token["literal"])
    members = ""
    for name, first, last in _MEMBER.findall(token["set"]):
        if first:
            members += f"{re.escape(first)}-{re.escape(max(first, last))}"
        elif name in _CLASSES:
            members += _CLASSES[name]
        else:
            return _WILDCARDS["invalid"]
    return f"(?!/)[{'^' * bool(token['negation'])}{members}]"
