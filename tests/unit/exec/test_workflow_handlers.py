"""A waiting workflow gives up its process only if unwinding it would run the user's code."""

import builtins
import contextlib
import textwrap

import pytest

from tiflow.python import handlers, running


@pytest.mark.parametrize(
    ("body", "is_handled"),
    [
        ("wait()", False),
        ("try: wait()\nexcept Exception: print()", False),
        ("try: wait()\nexcept (KeyError, OSError) as error: print()\nexcept ValueError: pass", False),
        ("try: 1 / 0\nexcept Exception as error: wait()", False),
        ("try: int()\nfinally: wait()", False),
        ("[wait() for _ in (1,)]", False),
        ("try: wait()\nfinally: int()", True),
        ("try: list(wait() for _ in (1,))\nexcept OSError: pass\nfinally: int()", True),
        ("try: wait()\nexcept: pass", True),
        ("try: wait()\nexcept OSError: pass\nexcept BaseException: print()", True),
        ("try: wait()\nexcept (builtins.OSError, SOME): print()", False),
        ("try: wait()\nexcept ALL: print()", True),
        ("try: wait()\nexcept builtins.BaseException: print()", True),
        ("errors = ALL\ntry: wait()\nexcept errors: print()", True),
        ("try: wait()\nexcept* BaseException: print()", True),
        ("with contextlib.nullcontext(): wait()", True),
    ],
)
def test_handlers_are_found(body: str, is_handled: bool):
    found = []
    variables = {"wait": lambda: found.append(handlers.stack_has_handlers()), "contextlib": contextlib}
    variables |= {"builtins": builtins, "SOME": (KeyError, OSError), "ALL": (KeyError, BaseException)}
    exec("def workflow():\n" + textwrap.indent(body, " "), variables)

    running.run(variables["workflow"])

    assert found == [is_handled]
