"""Masks anything that looks like a secret in jobs, settings and logs before they are shown. It only uses patterns.

A name is secret if it contains a word such as "key" anywhere, as in PGPASSWORD or apikey. The exceptions are listed,
so that an unknown name is masked. They are ordinary words, counts of tokens, and source code apart from its literals.

Masters apply the patterns to user-supplied text, so each pattern must run in linear time.
"""

import re
from itertools import pairwise
from typing import Any

from msgspec import Struct, to_builtins
from msgspec.structs import asdict

from tiflow.errors import MASK, redact

SHOWN_DEPTH_MAX, SHOWN_CHARS_MAX = 100, 64 << 10  #: larger values are masked without a search for secrets
_WORDS = ("pass", "pwd", "secret", "token", "key", "credential", "auth", "dsn", "cookie")
#: one of `_WORDS`, unless it is part of an ordinary word or of a harmless name
_WORD = (
    r"(?:pass(?!e[ds]\b|enger|age|ive)(?<!(?<!\w-)\bbypass)(?<!\bcompass)|pwd|secret(?!ar[yi])|credential|dsn|cookie"
    r"|token(?!i[sz][ea]|s[_-]details)(?<!max[_-]token)(?<!num[_-]token)|auth(?!or(?!i[sz]))"
    r"|key(?!word|board)(?<!\b(?:mon|tur|hoc|don)key)(?<!partition[_-]key)(?<!sort[_-]key))"
)
_COUNT_NAME, _COUNT = r"token(?:s|[_-]?(?:count|limit|budget|usage))", r"\d[\d_,]{0,11}(?:\.\d{1,20})?"
_END = r"""(?=[.:;]?(?:\s|$)|[,)}\]'"])"""  #: of a word or a number
_NO_COUNT = rf"""(?!{_COUNT_NAME}[\w-]{{0,20}}\\?["']? ?[=: ] ?{_COUNT}{_END})"""
_CONSTANTS = ("None", "True", "False", "null", "true", "false")
#: A call or a subscript that ends its line. A call may wrap a secret, as in `Secret("x")`, unless it looks up a name.
_EXPRESSION = (
    r"""[a-z_][\w.]{0,80}(?:\[|\((?![bfr]?["'])|(?:(?<=\.get)|(?<=getenv))\((?=["']\w{1,80}["']\)))"""
    r"(?!\d)(?:[^()\[\]\n]{0,200}[)\]](?:\.\w{1,40}\(\))?)?(?=\n|\Z)"
)
_NO_CODE = rf"(?!(?:{'|'.join(_CONSTANTS)}|str|lambda|await){_END}|= |(?<= = ){_EXPRESSION})"
#: the names of keys that only identify something, in the arguments of a call
_IDENTIFYING_KEY = (
    r"(?i)^(?:primary|foreign|natural|unique|row|cache|lookup|object|blob|file|source|target|input|output"
    r"|shard|group|routing|idempotency|dedup|date|item|record|order)?[_-]?keys?$"
)
_NO_PLACE = r"(?<![_-]file)(?<![_-]path)(?<![_-]dir)(?<![_-]stdin)"  #: `token-file` says only where the secret is
_NAME = rf"{_NO_COUNT}{_WORD}[\w-]{{0,20}}{_NO_PLACE}"
_SIGNATURE = r"sig(?:nature|ning|(?![a-z]))[\w-]{0,20}"
_OPTION, _USER_OPTION = rf"--?[\w-]{{0,40}}?{_NAME}", r"(?:-u|--user|--proxy-user)"
_QUOTED = r"""\\"[^"\n]*"|'[^'\n]*'|"(?:[^"\\\n]|\\.){0,4096}\""""
_VALUE = rf"(?:{_QUOTED}|(?:[^\s&;]|[&;](?![\w-]{{1,40}}=|[\s&]|$))+)"
_OWN_TOKEN = r"(?<![A-Za-z0-9])(t[a-z]_)[\w.-]{32,}"
#: Every other pattern contains one of these clues. Most texts contain no clue, and checking for them is ten times as
#: fast.
_CLUES = (*_WORDS, "sig", "bearer ", "@", "-u")
#: patterns of secrets within a text; the first group of each pattern is what precedes the secret
_PATTERNS = (
    r"()-----BEGIN [A-Z ]{0,20}PRIVATE KEY-----(?s:.*?)(?:-----END [A-Z ]{0,20}PRIVATE KEY-----|\Z)",
    r"(?<!\S)([^\s:]{0,100}:)(?!//)\S+(?=@(?:\w{0,20}\(|/))",  # user:password@tcp(host), as in Go
    _OWN_TOKEN,
    r"""(?i)((?:authorization|cookie): ?)[^'"\n]+""",
    r"(?i)(bearer )[\w.~+/=-]{16,}",
    rf"""(?i)((?:{_NAME}|{_SIGNATURE})(?:: str)? ?=(?:= (?=["']))? ?){_NO_CODE}{_VALUE}""",
    rf"""(?i)({_NAME}\\?["'] ?: ?){_NO_CODE}(?:{_QUOTED}|[^\s,}}]+)""",  # JSON
    # YAML, or a header
    rf"""(?i)((?:password|passwd|secret|token|[_-]key|apikey): ){_NO_CODE}(?:{_QUOTED}|[^\s'"]+)""",
    rf"(?i)((?<![\w-]){_OPTION} +)(?!--){_VALUE}",
    rf"""((?<![\w-]){_USER_OPTION}[ =]?["']?[^\s:]{{1,100}}:)[^\s'"]+""",
)
#: a frame of a traceback, and the first line of its source; a frame without source may be followed by the exception
_FRAME = (
    r"""(?m)^([ |]{2,40}File "[^"\n]{1,500}", line \d+.{0,200}\n[ |]{4})"""
    r"(?![ |]{0,40}[\w.]{1,200}: )(.{0,500})$"
)
#: what may stand between a name and its literal: a class, or in a keyword argument a list or a call that is no lookup
_WRAPPER = r"(?:[A-Z]\w{0,40}\(|(?<==)(?:\[|[\w.]{0,80}(?<!\.get)(?<!getenv)\())"
#: in a line of source code: a comment, or a literal with the name to which it is assigned
_LITERAL = (
    rf"""#.*|(?:(?<![\w-])["']?[\w-]{{1,60}}(?:["']|: str)? ?(?:==?|:) ?{_WRAPPER}?[bfru]{{0,2}})?"""
    r"""(?:"(?:[^"\\]|\\.)*+"?|'(?:[^'\\]|\\.)*+'?|\b\d{4}\w*+)"""
)


def masked_settings(settings: Struct) -> Any:
    """Like `masked`, but the names of fields count as keys."""
    return masked(to_builtins(settings, enc_hook=str))


def masked(value: Any, name: str = "", depth: int = 0) -> Any:
    """Return a value for JSON, without binary fields, the values of variables, and what looks like a secret."""
    depth += 1
    if depth > SHOWN_DEPTH_MAX:
        return MASK
    match value:
        case Struct():
            return {key: masked(one, key, depth) for key, one in asdict(value).items() if not isinstance(one, bytes)}
        # a task's `secrets` holds only names
        case dict() if name == "secrets":
            return value
        case dict():
            return {
                str(key): MASK if name == "env" or _is_secret_entry(str(key), one) else masked(one, str(key), depth)
                for key, one in value.items()
            }
        case tuple() | list():
            return [_masked_argument(before, one) or masked(one, "", depth) for before, one in pairwise(("", *value))]
        case str() if len(value) <= SHOWN_CHARS_MAX:
            return masked_text(value.replace(" ", "%20") if name == "url" else value)  # its password may have spaces
    if value is None or isinstance(value, int | float):
        return value
    return MASK


def masked_text(text: str) -> str:
    text = redact(text)
    if 'File "' not in text:
        return _without_secrets(text)
    parts = re.split(_FRAME, text)  # other text, a frame and its source take turns
    for at, part in enumerate(parts):
        if at % 3 == 2:
            parts[at] = re.sub(_LITERAL, lambda literal: _without_secrets(literal[0]), part)
        else:
            parts[at] = _without_secrets(part)
    return "".join(parts)


def _without_secrets(text: str) -> str:
    lowered = text.lower()
    has_clue = any(map(lowered.__contains__, _CLUES)) or ("_" in text and re.search(_OWN_TOKEN, text))
    if text.isascii() and not has_clue:  # the patterns have their own case folding for non-ASCII letters
        return text
    for pattern in _PATTERNS:
        text = re.sub(pattern, rf"\1{MASK}", text)
    return text


def is_secret_key(key: str) -> bool:
    """Whether the name of a setting or of a variable suggests that its value is a secret."""
    return bool(re.search(_WORD, key, re.IGNORECASE) and re.search(rf"(?i){_NO_PLACE}\Z", key))


def is_secret_name(name: str) -> bool:
    """Like `is_secret_key`, but for a parameter or a field in the preview of a call.

    The key of an object or a row is shown there, because it tells which item failed. Other kinds of keys are masked.
    """
    return is_secret_key(re.sub(_IDENTIFYING_KEY, "", name))


def is_harmless_value(name: str, text: str) -> bool:
    """Whether the text of a value shows that it is no secret, despite its name: a constant, or a count of tokens."""
    return text in _CONSTANTS or bool(re.fullmatch(_COUNT, text) and re.search(_COUNT_NAME, name, re.IGNORECASE))


def _is_secret_entry(key: str, value: object) -> bool:
    if not is_secret_key(key):
        return False
    is_small = value is None or (isinstance(value, int | float) and abs(value) < 1e12)
    return not (is_small and is_harmless_value(key, str(value)))


def _masked_argument(before: Any, argument: Any) -> str:
    """Mask an element of a command line that is the value of an option. Return "" for others."""
    if not isinstance(argument, str):
        return ""
    if option := re.match(rf"(?i){_OPTION}=", argument):
        return option[0] + MASK
    if not isinstance(before, str) or not before.startswith("-") or argument.startswith("--"):
        return ""
    if re.fullmatch(_USER_OPTION, before) and ":" in argument:
        return f"{argument.partition(':')[0]}:{MASK}"
    if re.fullmatch(rf"(?i){_OPTION}", before) and not is_harmless_value(before, argument):
        return MASK
    return ""
