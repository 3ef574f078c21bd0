"""Calls the app in the module that the argument names, once per line on stdin, and prints the milliseconds."""

import importlib
import sys
import time

app = importlib.import_module(sys.argv[1])
for number, _ in enumerate(sys.stdin):
    began_s = time.perf_counter()
    assert app.call(number) == number, "wrong result"
    print((time.perf_counter() - began_s) * 1_000, flush=True)
