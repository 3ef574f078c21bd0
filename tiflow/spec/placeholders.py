"""The placeholders `{item}`, `{index}`, `{scheduled_at}` and `{scheduled_date}` of commands.

An item is data. Inside the script of `sh -c` or `python -c`, most punctuation would turn an item into code, and a
space would split it. Quoting cannot prevent this, because the right quotes depend on the context, so such items are
rejected.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise

from msgspec.structs import replace

from tiflow.spec.model import Command, ScheduledTime

COMMAND_CHARS_MAX = 6 << 20  #: limit of Linux on arguments and environment together
STDIN_CHARS_MAX = 32 << 20  #: of the items in the text of stdin, which the executor holds in memory
REMEDY = """pass it as an argument, as in ["sh", "-c", 'wc -l "$1"', "sh", "{item}"]"""

_PLACEHOLDER = re.compile(r"(?<!\$)\{(item|index)\}")  # ${item} is a variable of the shell
_TIME = re.compile(r"(?<!\$)\{scheduled_(at|date)\}")
_VARIABLE = re.compile(r"\$(\$|[A-Za-z_][A-Za-z0-9_]*|\{[^{}]*\})")
_is_word = re.compile(r"[\w@%+=:,./-]+").fullmatch
#: as in `bash -o pipefail` and `python -W error`
_takes_value = re.compile(r"[-+][a-zA-Z]*[oO]|-[WX]|--rcfile|--init-file").fullmatch
#: (name of an interpreter, its option that takes a script)
_INTERPRETERS = (
    (re.compile(r"(a|ba|da|k|mk|z|c|tc|fi)?sh"), re.compile(r"-[abd-zA-Z]*c[a-zA-Z]*|--command")),
    (re.compile(r"python[\d.]*"), re.compile(r"-[a-zA-Z]*c")),
    (re.compile(r"perl|ruby|node|Rscript"), re.compile(r"-[a-zA-Z]*[eE]|--eval")),
)


def fill(template: str, item: str, index: int) -> str:
    """Replace the placeholders in a single pass, so that "{index}" in an item stays as it is."""
    return _PLACEHOLDER.sub(lambda match: item if match[1] == "item" else str(index), template)


def fill_time(template: str, scheduled: ScheduledTime | None) -> str:
    """Replace the placeholders of the scheduled time. Raises ValueError if the job has no such time."""
    found = _TIME.search(template)
    if found is None:
        return template
    if scheduled is None:
        raise ValueError(
            f"{found[0]} only has a value in the run of a schedule; use `tiflow job run --schedule NAME`"
        )
    values = {"at": scheduled.local, "date": scheduled.local.partition("T")[0]}
    return _TIME.sub(lambda match: values[match[1]], template)


def expand(key: str, template: str, variables: Mapping[str, str], fill: Callable[[str], str] = str) -> str:
    """Replace `$NAME`, `${NAME}` and `$$` in the value of the variable `key` of the option `env`.

    `fill` is applied only to the text between these references, so neither an item nor a variable's value is expanded
    again.

    Raises:
        ValueError: A variable is not set.
    """
    parts = _VARIABLE.split(template)
    for position, part in enumerate(parts):
        name = part.strip("{}")
        if position % 2 == 0:
            parts[position] = fill(part)
        elif name in variables:
            parts[position] = variables[name]
        elif part != "$":
            raise ValueError(
                f"env.{key}: ${part:.80} is not set on this executor; secrets and other variables of env cannot be "
                "used here, and $$ is a dollar sign"
            )
    return "".join(parts)


def fill_command(
    work: Command,
    env: Mapping[str, str],
    variables: Mapping[str, str],
    item: str,
    index: int,
    scheduled: ScheduledTime | None,
) -> tuple[Command, dict[str, str]]:
    """Return a command and its `env` without placeholders. The values of `env` may refer to `variables`.

    Raises:
        ValueError: The task does not describe a valid command.
    """
    chars = len(item) * sum(map(count_items, (*work.argv, *env.values(), work.cwd)))
    if chars > COMMAND_CHARS_MAX:
        raise ValueError(f"the command must be at most {COMMAND_CHARS_MAX} characters, got {chars} from its item")
    chars = len(item) * count_items(work.stdin)
    if chars > STDIN_CHARS_MAX:
        raise ValueError(f"stdin must be at most {STDIN_CHARS_MAX} characters, got {chars} from its item")
    if not is_safe(work.argv, item):
        raise ValueError(
            f"its item {item!r:.80} would be split or run as code, because {{item}} is part of a script in argv; "
            f"{REMEDY}"
        )

    def filled(template: str) -> str:
        return fill(fill_time(template, scheduled), item, index)

    env = {name: expand(name, value, variables, filled) for name, value in env.items()}
    stdin = fill(work.stdin, item, index)
    return replace(work, argv=tuple(map(filled, work.argv)), cwd=filled(work.cwd), stdin=stdin), env


def has_any(template: str) -> bool:
    """Whether a text contains a placeholder whose value depends on the task."""
    return bool(_PLACEHOLDER.search(template))


def count_items(template: str) -> int:
    """Return how often `fill` inserts the item."""
    return _PLACEHOLDER.findall(template).count("item")


def has_item_in_script(argv: Sequence[str]) -> bool:
    """Whether the item becomes a part of a script. If it is the whole script, it is meant to be code."""
    return any(script != "{item}" and count_items(script) for script in _scripts(argv))


def is_safe(argv: Sequence[str], item: str) -> bool:
    """Whether a command treats this item as one piece of data."""
    return bool(_is_word(item)) or not has_item_in_script(argv)


def _scripts(argv: Sequence[str]) -> Iterator[str]:
    """Yield the arguments that are scripts. An interpreter may follow another program, such as `env` or `sudo`."""
    option, is_next = None, False  # the option that takes a script, while the options of an interpreter are read
    for previous, argument in pairwise(("", *argv)):
        if option is not None and (argument.startswith(("-", "+")) or _takes_value(previous)):
            is_next = is_next or bool(option.fullmatch(argument))
        elif is_next:
            yield argument
            option, is_next = None, False
        else:
            name = argument.rpartition("/")[2]
            option = next((its for program, its in _INTERPRETERS if program.fullmatch(name)), None)
