"""The placeholders `{item}`, `{item.COLUMN}`, `{index}`, `{scheduled_at}` and `{scheduled_date}` of commands.

An item is data. Inside the script of `sh -c` or `python -c`, most punctuation would turn an item into code, and a
space would split it. Quoting cannot prevent this, because the right quotes depend on the context, so such items are
rejected. No list of interpreters is complete, so any text with whitespace or the punctuation of code counts as a
script.
"""

import glob
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import NamedTuple

from msgspec import json
from msgspec.structs import replace

from tiflow.spec.model import Command, ScheduledTime, TaskSpec

COMMAND_CHARS_MAX = 6 << 20  #: limit of Linux on arguments and environment together
STDIN_CHARS_MAX = 32 << 20  #: of the items in the text of stdin, which the executor holds in memory
REMEDY = """pass it as an argument, as in ["sh", "-c", 'wc -l "$1"', "sh", "{item}"]"""

_PLACEHOLDER = re.compile(r"(?<!\$)\{(item|index|item\.([^{}]+))\}")  # ${item} is a variable of the shell
_TIME = re.compile(r"(?<!\$)\{scheduled_(at|date)\}")
_VARIABLE = re.compile(r"\$(\$|[A-Za-z_][A-Za-z0-9_]*|\{[^{}]*\})")
_is_word = re.compile(r"[\w@%+=:,./-]+").fullmatch
_has_syntax = re.compile(r"""[\s()'"`;|<>]|==|[$][0-9]""").search
#: as in `bash -o pipefail` and `python -W error`
_takes_value = re.compile(r"[-+][a-zA-Z]*[oO]|-[WX]|--rcfile|--init-file").fullmatch
#: (name of an interpreter, its option that takes a script)
_INTERPRETERS = (
    (re.compile(r"(a|ba|da|k|mk|z|c|tc|fi)?sh"), re.compile(r"-[abd-zA-Z]*c[a-zA-Z]*|--command")),
    (re.compile(r"python[\d.]*"), re.compile(r"-[a-zA-Z]*c")),
    (re.compile(r"perl|ruby|node|Rscript"), re.compile(r"-[a-zA-Z]*[eE]|--eval")),
)
_WRAPPERS = ("sudo", "env", "nice", "ionice", "nohup", "time", "timeout", "stdbuf", "flock")
_SHELL_WRAPPERS = ("flock", "su", "runuser", "script")  #: their -c takes a script, and may follow an operand
#: programs whose first operand is a script, with their options that take a value
_FILTERS = {"sed": ("-l",), "jq": ("--indent", "--arg", "--argjson"), **dict.fromkeys(("awk", "gawk"), ("-F", "-v"))}
_REMEDIES = {
    "ssh": 'ssh joins its arguments for a remote shell, so send it as stdin = "{item}"',
    "sed": "sed can only take plain words without the delimiter of its command, so try another one, as in s|a|b|",
    "jq": "pass it with --arg",
    **dict.fromkeys(("awk", "gawk"), "pass it in env, and read it from ENVIRON"),
}


class Values(NamedTuple):
    """The values of the placeholders of one task."""

    item: str
    index_of_task: int = 0
    row: Mapping[str, str] | None = None  #: without a table, `{item.COLUMN}` is ordinary text

    @classmethod
    def of(cls, task: TaskSpec, item: str, index: int) -> "Values":
        return cls(item, index, json.decode(item, type=dict[str, str]) if task.has_rows else None)

    def fill(self, template: str, escape: Callable[[str], str] = str) -> str:
        """Replace the placeholders in a single pass, so that "{index}" in an item stays as it is."""
        return _PLACEHOLDER.sub(
            lambda match: match[0] if (text := self._text(match)) is None else escape(text), template
        )

    def inserted(self, template: str) -> list[str]:
        """Return the texts that `fill` inserts."""
        return [text for text in map(self._text, _PLACEHOLDER.finditer(template)) if text is not None]

    def _text(self, match: re.Match[str]) -> str | None:
        if match[2] is None:
            return self.item if match[1] == "item" else str(self.index_of_task)
        if self.row is None:
            return None
        if (key := column_key(match[2])) not in self.row:
            raise ValueError(f"{match[0]:.80} names no column of the table; use one of {', '.join(self.row):.400}")
        return self.row[key]


def column_key(name: str) -> str:
    return "_".join(name.lower().split())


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
    values: Values,
    scheduled: ScheduledTime | None,
    *,
    trusts_whitespace: bool = False,
) -> tuple[Command, dict[str, str]]:
    """Return a command and its `env` without placeholders. The values of `env` may refer to `variables`.

    With `trusts_whitespace`, only the scripts of known interpreters count as scripts, as stored jobs expect.

    Raises:
        ValueError: The task does not describe a valid command.
    """
    chars = sum(len(text) for template in (*work.argv, *env.values(), work.cwd) for text in values.inserted(template))
    if chars > COMMAND_CHARS_MAX:
        raise ValueError(f"the command must be at most {COMMAND_CHARS_MAX} characters, got {chars} from its item")
    chars = sum(map(len, values.inserted(work.stdin)))
    if chars > STDIN_CHARS_MAX:
        raise ValueError(f"stdin must be at most {STDIN_CHARS_MAX} characters, got {chars} from its item")
    programs = {} if trusts_whitespace else dict(_program_scripts(work.argv))
    for script in possible_scripts(work, env, trusts_whitespace=trusts_whitespace):
        program = programs.get(script, "")
        if not all(_is_plain(text, script, program) for text in values.inserted(script)):
            raise ValueError(  # viewers see this error, so it quotes neither text
                "its item would be split or run as code, because it is part of a script or a phrase in argv, env or "
                f"stdin; {_REMEDIES.get(program, REMEDY)}"
            )

    def filled(template: str) -> str:
        return values.fill(fill_time(template, scheduled))

    env = {name: expand(name, value, variables, filled) for name, value in env.items()}
    return replace(work, argv=tuple(map(filled, work.argv)), cwd=filled(work.cwd), stdin=filled(work.stdin)), env


def fill_outputs(task: TaskSpec, index: int, item: Callable[[], str]) -> tuple[str, ...]:
    """Return the patterns of a task's output files, in which its item matches literally. Raises ValueError.

    `item` returns the text of the item. It is only called if needed, because a function's item may have no text."""
    is_needed = any(has_item(pattern, has_rows=task.has_rows) for pattern in task.outputs)
    values = Values.of(task, item(), index) if is_needed else Values("", index)
    patterns = tuple(values.fill(fill_time(pattern, task.scheduled), glob.escape) for pattern in task.outputs)
    for template, pattern in zip(task.outputs, patterns, strict=True):
        if not pattern or pattern.startswith("/") or ".." in pattern.split("/"):
            raise ValueError(
                f"outputs = {template!r:.200}: must be below the task's directory; use items with relative names, "
                "or let the command write to a fixed name"
            )
    return patterns


def templates_of(task: TaskSpec) -> list[str]:
    """Return the texts of a task in which `{item}` is replaced."""
    texts = list(task.outputs)
    if isinstance(task.work, Command):
        texts += [*task.work.argv, task.work.cwd, task.work.stdin, *task.env.values()]
    return texts if task.files is None else [*texts, *task.files.inputs, task.files.stdin_file]


def with_time(task: TaskSpec, scheduled: ScheduledTime) -> TaskSpec:
    """Return a task with the texts that a run of a schedule would have at this time."""
    fill, work = partial(fill_time, scheduled=scheduled), task.work
    if isinstance(work, Command):
        work = replace(work, argv=tuple(map(fill, work.argv)), cwd=fill(work.cwd), stdin=fill(work.stdin))
        task = replace(task, work=work, env={name: fill(value) for name, value in task.env.items()})
    outputs = tuple(map(fill, task.outputs))
    return replace(task, items_glob=fill(task.items_glob), items_file=fill(task.items_file), outputs=outputs)


def has_any(template: str) -> bool:
    """Whether a text may contain a placeholder whose value depends on the task."""
    return bool(_PLACEHOLDER.search(template))


def has_time(template: str) -> bool:
    return bool(_TIME.search(template))


def has_item(template: str, *, has_rows: bool = False) -> bool:
    """Whether `fill` inserts the item, or a column of it."""
    return any(name == "item" or (has_rows and column) for name, column in _PLACEHOLDER.findall(template))


def possible_scripts(work: Command, env: Mapping[str, str], *, trusts_whitespace: bool = False) -> list[str]:
    """Return the texts in which an item could become code. A lone item is meant to be whatever the text is."""
    scripts = list(_scripts(work.argv))
    if not trusts_whitespace:
        scripts += [
            text for text in (*work.argv[1:], work.stdin, *env.values()) if _has_syntax(_PLACEHOLDER.sub("", text))
        ]
        scripts += dict(_program_scripts(work.argv))
        last = next((one.rpartition("/")[2] for one in reversed(work.argv) if not one.startswith("-")), "")
        if any(program.fullmatch(last) for program, _ in _INTERPRETERS):  # without a file, it runs its input
            scripts.append(work.stdin)
    return [script for script in scripts if not _PLACEHOLDER.fullmatch(script.strip())]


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


def _program_scripts(argv: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the scripts of programs whose arguments differ from an interpreter's, each with its program's name."""
    is_wrapped = bool(argv) and argv[0].rpartition("/")[2] in _WRAPPERS
    for position, (before, program) in enumerate(pairwise(("", *(argv if is_wrapped else argv[:1])))):
        name, rest = program.rpartition("/")[2], argv[position + 1 :]
        if before == "-e":  # as in `rsync -e ssh`
            continue
        if name == "ssh":
            yield " ".join(rest), name
        elif name in _SHELL_WRAPPERS:
            others = [at for at, one in enumerate(rest) if not re.fullmatch(r"-.*|[\d.]+", one)][1:]
            own = rest[: others[0] + 1] if others else rest  # the second operand may be a program with options
            yield from ((script, name) for script in _values_of("-l?c|--command=?", own))
        elif name in _FILTERS and not any(re.match("-f|--file", one) for one in rest):
            values = {at + 1 for at, one in enumerate(rest) if one in _FILTERS[name]}
            values |= {at + 2 for at, one in enumerate(rest) if one.startswith("--arg")}
            operands = [one for at, one in enumerate(rest) if one and at not in values and not one.startswith("-")]
            given = _values_of("-[nrsEz]*e|--expression=?", rest) if name == "sed" else []
            yield from ((script, name) for script in given or operands[:1])


def _values_of(option: str, arguments: Sequence[str]) -> list[str]:
    """Return the arguments that follow an option, or that begin with it and include its value."""
    return [
        one
        for before, one in pairwise(("", *arguments))
        if re.fullmatch(option, before) or (re.match(option, one) and not re.fullmatch(option, one))
    ]


def _is_plain(text: str, script: str, program: str) -> bool:
    """Whether an inserted text stays one word of data in a script of this program."""
    if program == "sed":
        delimiters = re.findall(r"(?:(?:^|^-\w*e|[^A-Za-z])[sy]|(?:^|[;,\s])(?=/))(\W)", script)
        return bool(_is_word(text)) and not any(one in text for one in delimiters)
    return bool(_is_word(text)) and not (program == "ssh" and text.startswith("-"))
