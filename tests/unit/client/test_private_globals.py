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

    assert shown.splitlines() == [
        "False False False",
        "False False False",
        "False True False",
        "False True True",  # these two can look up any definition
        "False False True",
    ]


def test_a_secret_in_the_fragment_of_a_url_is_masked():
    assert redact("see https://a.example/x#token=abc") == "see https://a.example/x#token=******"
    assert redact("git+https://a.example/x#egg=shop") == "git+https://a.example/x#egg=shop"


LOOK_UPS = """
import importlib, logging.config, pickle, shelve as store
from tiflow.python.pickling import pickler
class Model:
    def describe(self): return "literal-of-the-class"
class Settings: pass
def with_shelve(path): return store.open(path)["model"]
def with_numpy(numpy, path): return numpy.load(path, allow_pickle=True)
def with_import(name): return getattr(importlib.import_module(__name__), name)
def with_path(): return logging.config.dictConfig({"version": 1, "filters": {"own": {"()": "__main__.Model"}}})
def with_plain_numpy(numpy, path): return numpy.load(path)
for function in (with_shelve, with_numpy, with_import, with_path, with_plain_numpy):
    print(b"literal-of" in pickler.dump_for_call(function)[0])
first = pickler.dump_for_call(lambda settings: pickle.loads(settings.data))[1]
print(b"literal-of" in pickler.dump_for_call(Settings(), first)[0])
"""


def test_definitions_that_a_library_looks_up_are_sent_with_the_function_and_not_again_with_its_arguments():
    shown = subprocess.check_output([sys.executable, "-c", LOOK_UPS], text=True)

    assert shown.split() == ["True", "True", "True", "True", "False", "False"]
