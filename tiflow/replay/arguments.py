"""How a replay compares the arguments of a step with the recorded ones. See decisions/replay.md.

`StepSpec.digest` covers all checked arguments, and normally decides alone. A step with several arguments also records
two bytes for each of them. Those name the argument that differs, and compare the remaining arguments after a new
version has added or removed `tiflow.unchecked`.
"""

import marshal
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple
from zlib import crc32

from tiflow.python.pickling.digests import Digest
from tiflow.python.pickling.exact_digests import MARSHAL_VERSION
from tiflow.python.workflows import Unchecked
from tiflow.replay import earlier_rules
from tiflow.spec.steps import COMPARED_ARGUMENTS_MAX, UNCHECKED_DIGEST_BITS, StepSpec

_UNCHECKED = b"tiflow.unchecked"  #: takes the place of such an argument in the digest
_SKIPPED = bytes(2)  #: the short digest of such an argument


class Difference(NamedTuple):
    """The result of comparing a call with a recorded step that has the same name and another digest."""

    text: str = ""  #: completes "and now is call NAME"; "" if the call may take the place of the step
    is_by_name_only: bool = False  #: whether it may do so although none of its arguments could be compared


def short_digests(parts: list[Any], keyword_parts: Sequence[Any] = ()) -> bytes:
    """Return `StepSpec.argument_digests`, given the `Digest.parts` of `StepArguments.values` and of the kwargs."""
    end, keywords = 1 + parts[0], len(keyword_parts) // 2
    named = [("", part) for part in parts[1:end]]
    named += zip(keyword_parts[:keywords], keyword_parts[keywords:], strict=True)
    if bound := parts[end + 1 :]:
        named.append(("", bound))
    if not 1 < len(named) <= COMPARED_ARGUMENTS_MAX:
        return b""
    return b"".join(map(_short_digest, named))


def _short_digest(named: tuple[str, Any]) -> bytes:
    if type(named[1]) is bytes and named[1] == _UNCHECKED:
        return _SKIPPED
    return (1 + crc32(marshal.dumps(named, MARSHAL_VERSION)) % 0xFFFF).to_bytes(2)


def uncompared_names(recorded: StepSpec, arguments: Mapping[str, object]) -> list[str]:
    """Return the arguments of a replayed call that may differ from those of its recorded step."""
    marked = [name for name, value in arguments.items() if type(value) is Unchecked]
    digests = recorded.argument_digests
    if digests:
        return [name for at, name in enumerate(arguments) if name in marked or digests.startswith(_SKIPPED, 2 * at)]
    if recorded.has_unchecked != bool(marked):  # see `StepArguments._compare_as_whole`
        return list(arguments)
    return marked


class StepArguments:
    """What a replay compares of one call.

    Attributes:
        values: The number of positional arguments, these arguments, the kwargs or None, and then the values that the
            function is bound to.
    """

    def __init__(self, parameters: Sequence[str], values: list[Any]) -> None:
        self._parameters, self.values = parameters, values
        self._end = end = 1 + values[0]  #: the position of the kwargs
        self._kwargs = kwargs = values[end] or {}
        self._count = values[0] + len(kwargs) + (len(values) > end + 1)
        self.has_unchecked = Unchecked in map(type, (*values, *kwargs.values()))
        if self.has_unchecked:
            values[1:end] = map(_compared, values[1:end])
            values[end] = {keyword: _compared(value) for keyword, value in kwargs.items()} or None

    def number_of(self, digest: Digest) -> int:
        """Return `StepSpec.digest` for a digest of `values`."""
        if self.has_unchecked:
            return digest.number % (1 << UNCHECKED_DIGEST_BITS)
        return digest.number

    def short_digests(self, digest: Digest) -> bytes:
        """Return `StepSpec.argument_digests` for a digest of `values`."""
        if not 1 < self._count <= COMPARED_ARGUMENTS_MAX:
            return b""
        return short_digests(digest.parts(), digest.parts(self._end) if self._kwargs else ())

    def compare(self, recorded: StepSpec, root: str) -> Difference:
        """Compare the call with a step that has another digest. `root`: see `WorkflowHistory.local_root`."""
        if recorded.digest in map(
            self.number_of, earlier_rules.other_digests(self.values, recorded.uncompared, root)
        ):
            return Difference()
        before, now = recorded.argument_digests, self.short_digests(Digest(self.values, recorded.uncompared, root))
        if not before:
            return self._compare_as_whole(recorded)
        if len(before) != len(now) or before == now:
            return Difference("with other arguments")
        pairs = [(before[at : at + 2], now[at : at + 2]) for at in range(0, len(now), 2)]
        differing = [at for at, (old, new) in enumerate(pairs) if old != new and _SKIPPED not in (old, new)]
        return self._difference_in(differing)

    def _compare_as_whole(self, recorded: StepSpec) -> Difference:
        """Compare the call with a step that has no `argument_digests`."""
        if self.has_unchecked != recorded.has_unchecked:
            return Difference(is_by_name_only=self._count > 1)
        if self._count == 1:
            return self._difference_in([0])
        return Difference("with other arguments")

    def _difference_in(self, positions: list[int]) -> Difference:
        if not positions:
            return Difference()
        unnamed = (f"args[{at}]" for at in range(len(self._parameters), self.values[0]))
        names = [*self._parameters[: self.values[0]], *unnamed, *self._kwargs]
        if positions[0] == len(names):
            return Difference("with other arguments in its closure, its partial or its command line")
        shown = [f"`{name}`" for at, name in enumerate(names) if at in positions]
        return Difference(f"with another value of {' and '.join(shown)}")


def _compared(value: object) -> object:
    return _UNCHECKED if type(value) is Unchecked else value
