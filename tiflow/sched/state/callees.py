"""Tells whether two templates run the same function.

The name of a template answers this only for a deployed function. The function of a script gets another template
with each run of the script, and with each change of its options or its globals. So this is the one place where the
scheduler reads a few fields of a payload.
"""

from msgspec import Raw, Struct, msgpack

from tiflow.sched.state.cluster import Template

_NO_WORDS = Raw(msgpack.encode(()))


class Callee(Struct, frozen=True):
    """The function or command that a template runs: some fields of `spec.model.Python` and `spec.model.Command`."""

    function: str = ""
    identity: str = ""
    functions: tuple[Raw, ...] = ()
    argv: Raw = _NO_WORDS  #: stays encoded, because a command can have tens of thousands of words
    cwd: str = ""
    stdin: str = ""
    result: str = ""

    def words(self) -> list[str]:
        return msgpack.decode(self.argv, type=list[str])

    def is_same(self, other: "Callee") -> bool:
        if self.identity and other.identity:
            return self.identity == other.identity
        if self.function:  # job files and some stored jobs have only a name
            return self.function == other.function
        return self == other


class _Payload(Struct):
    work: Callee


_decode = msgpack.Decoder(_Payload).decode


def callee_of(template: Template) -> Callee:
    """Return the function or command that a template runs."""
    if template.version or not template.payload:
        return Callee(template.name)
    try:
        return _decode(template.payload).work
    except (ValueError, RecursionError):  # the index calls this while a committed entry is applied
        return Callee(template.name)
