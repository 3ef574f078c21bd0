"""Splits SQL into tokens. Statements are edited token by token, so everything else stays as it was written."""

import re
from collections.abc import Iterable, Sequence
from itertools import pairwise

from msgspec import Struct


class Token(Struct, frozen=True):
    text: str  #: as it was written
    word: str = ""  #: the text in upper case, unless it is in quotes
    name: str = ""  #: the identifier that it may represent
    spaced: bool = True  #: whether there is a space in front of it


def tokenize(sql: str, *, ansi_quotes: bool = False, backslash_escapes: bool = True) -> list[Token]:
    """Return the tokens without comments. Text in /*! … */ is kept, since a server logs it only if it ran it."""
    escape = r"\\.|" if backslash_escapes else ""
    double = '"(?:""|[^"])*+"' if ansi_quotes else f'"(?:{escape}""|[^"])*+"'
    pattern = (
        r"(?P<open>/\*M?!\d*)|(?P<space>\s+|/\*.*?\*/|(?:--(?=\s|$)|#)[^\n]*)|(?P<close>\*/)"
        rf"|(?P<quoted>`(?:``|[^`])*+`|{double}|'(?:{escape}''|[^'])*+')|(?P<word>[\w$\x80-\U0010ffff]+)|."
    )
    tokens: list[Token] = []
    spaced = False
    for found in re.finditer(pattern, sql, re.DOTALL):
        text, kind = found[0], found.lastgroup
        if kind in ("open", "space", "close"):
            spaced = True
            continue
        if kind != "quoted":
            tokens.append(Token(text, text.upper(), text if kind == "word" else "", spaced))
        elif text[0] == "`" or (text[0] == '"' and ansi_quotes):
            tokens.append(Token(text, "", text[1:-1].replace(2 * text[0], text[0]), spaced))
        else:
            tokens.append(Token(text, spaced=spaced))
        spaced = False
    return tokens[:-1] if tokens and tokens[-1].word == ";" else tokens


def render(tokens: Iterable[Token]) -> str:
    pairs = pairwise([Token(""), *tokens])
    parts = []
    for old, new in pairs:
        if new.spaced or (old.word.isalpha() and new.name):
            parts.append(" ")
        parts.append(new.text)
    return "".join(parts).strip()


def closing(tokens: Sequence[Token], start: int) -> int:
    """Return the index of the parenthesis that closes the one at `start`, or the number of tokens."""
    depth = 0
    for index in range(start, len(tokens)):
        depth += (tokens[index].word == "(") - (tokens[index].word == ")")
        if depth == 0:
            return index
    return len(tokens)


def split(tokens: Sequence[Token]) -> list[list[Token]]:
    """Divide tokens at the commas outside of parentheses."""
    parts: list[list[Token]] = [[]]
    depth = 0
    for token in tokens:
        depth += (token.word == "(") - (token.word == ")")
        if token.word == "," and depth == 0:
            parts.append([])
        else:
            parts[-1].append(token)
    return [part for part in parts if part]


class Reader:
    """Reads tokens from left to right."""

    def __init__(self, tokens: Sequence[Token]) -> None:
        self.tokens, self.at = tokens, 0

    def take(self, *phrases: str) -> str:
        """Consume and return the first of these phrases that comes next, such as "IF EXISTS". Otherwise return ""."""
        for phrase in phrases:
            words = phrase.split()
            if [token.word for token in self.tokens[self.at : self.at + len(words)]] == words:
                self.at += len(words)
                return phrase
        return ""

    def pass_to(self, *phrases: str) -> str:
        """Consume tokens up to and including the first of these phrases, and return the phrase, or "" if not
        found."""
        while self.at < len(self.tokens):
            if found := self.take(*phrases):
                return found
            self.at += 1
        return ""

    def name(self) -> str:
        """Consume a name and return it. Raises ValueError."""
        if self.at >= len(self.tokens) or not self.tokens[self.at].name:
            raise ValueError("a name is missing")
        self.at += 1
        return self.tokens[self.at - 1].name

    def table(self, schema: str) -> tuple[str, str]:
        """Consume a table name, which is in `schema` unless it is qualified. Raises ValueError."""
        self.take(".")  # MariaDB accepts .t
        first = self.name()
        return (first, self.name()) if self.take(".") else (schema, first)

    def rest(self) -> list[Token]:
        return list(self.tokens[self.at :])
