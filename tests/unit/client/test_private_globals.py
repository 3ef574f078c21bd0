"""Values of a script that a function does not name stay on the client."""

import subprocess
import sys

from tiflow.errors import redact

SCRIPT = """
import sys, zlib, msgspec
from tiflow.python import pickler
password = "-".join(["not", "for", "the", "cluster"])
LIMIT = "named-in-a-string"
class Settings:
    secret = password
def log_in(secret=password): pass
def connect(): return password
def with_words(model): return {"query": model.eval(), "globals": vars(model), "password": model.query("password")}
def with_eval(): return eval("LIMIT")
def with_pandas(frame): return frame.query("password > @LIMIT")
origin = msgspec.msgpack.decode(pickler.dump_main())
for function in (with_words, with_eval, with_pandas):
    sent = pickler.dump_for_call(function)[0] + b"".join(origin[0]) + zlib.decompress(origin[1] or zlib.compress(b""))
    print(password.encode() in sent, LIMIT.encode() in sent)
"""


def test_only_named_globals_are_sent():
    shown = subprocess.check_output([sys.executable, "-c", SCRIPT, "not-for-the-cluster"], text=True)

    assert shown.splitlines() == ["False False", "False True", "False True"]


def test_a_secret_in_the_fragment_of_a_url_is_masked():
    assert redact("see https://a.example/x#token=abc") == "see https://a.example/x#token=******"
    assert redact("git+https://a.example/x#egg=shop") == "git+https://a.example/x#egg=shop"
