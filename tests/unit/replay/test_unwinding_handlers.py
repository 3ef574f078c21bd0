"""A waiting workflow gives up its process only if unwinding it would run the user's code."""

import asyncio
import builtins
import contextlib
import contextvars
import gc
import textwrap

import pytest

from tiflow.python import running
from tiflow.replay import handlers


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


@pytest.mark.parametrize(
    ("body", "is_handled"),
    [
        ("await asyncio.sleep(0)", False),
        ("try: await asyncio.sleep(0)\nexcept OSError: pass", False),
        ("async with asyncio.Lock(): await asyncio.sleep(0)", False),
        ("async with contextlib.nullcontext(), asyncio.Lock(): await asyncio.sleep(0)", True),
        ("with contextlib.nullcontext():\n async with asyncio.Lock(): await asyncio.sleep(0)", True),
        ("try: await asyncio.sleep(0)\nfinally: int()", True),
    ],
)
def test_handlers_of_paused_coroutines_are_found(body: str, is_handled: bool):
    variables = {"asyncio": asyncio, "contextlib": contextlib}
    exec("async def branch():\n" + textwrap.indent(body, " "), variables)
    context = contextvars.Context()

    with contextlib.closing(variables["branch"]()) as branch:
        branch.send(None)
        context.run(handlers.paused.set, lambda: [branch])
        assert context.run(running.run, handlers.stack_has_handlers) == is_handled


@pytest.mark.parametrize("collected", [None, 0, 1, 2])
def test_a_paused_generator_is_found_in_each_generation(collected: int | None):
    def generator():
        with contextlib.nullcontext():
            yield

    gc.freeze()  # hides the generators of pytest
    try:
        handlers.note_start()
        paused = generator()
        assert not running.run(handlers.would_run)
        next(paused)
        if collected is not None:
            gc.collect(collected)
        assert running.run(handlers.would_run)
    finally:
        gc.unfreeze()
