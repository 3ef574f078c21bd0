"""Values of a script that a function does not name stay on the client."""

import subprocess
import sys

from tiflow.errors import redact

SCRIPT = """
import json, pickle, sys
from tiflow.python.pickling import pickler
password = "-".join(["not", "for", "the", "cluster"])
LIMIT = "named-in-a-string"
class Settings:
    secret = password
def log_in(secret=password): pass
def connect(): return password, "literal-of-another-function"
def with_json(text): return json.loads(text)
def with_pickle(data): return pickle.loads(data)
def with_words(model): return {"query": model.eval(), "globals": vars(model), "password": model.query("password")}
def with_eval(): return eval("LIMIT")
def with_pandas(frame): return frame.query("password > @LIMIT")
for function in (with_words, with_json, with_pandas, with_eval, with_pickle):
    sent = pickler.dump_for_call(function)[0] + pickler.dump_main()
    print(password.encode() in sent, LIMIT.encode() in sent, b"literal-of" in sent)
"""


def test_only_named_globals_are_sent():
    shown = subprocess.check_output([sys.executable, "-c", SCRIPT, "not-for-the-cluster"], text=True)

    assert shown.splitlines() == ["False False False"] * 5


def test_a_secret_in_the_fragment_of_a_url_is_masked():
    assert redact("see https://a.example/x#token=abc") == "see https://a.example/x#token=******"
    assert redact("git+https://a.example/x#egg=shop") == "git+https://a.example/x#egg=shop"
