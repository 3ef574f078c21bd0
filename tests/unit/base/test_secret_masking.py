"""Secrets are masked in texts, arguments and labels, for example in the bundle of `tiflow doctor`."""

import pytest

from tiflow.base.secret_patterns import masked, masked_text
from tiflow.python.previews import value_text


@pytest.mark.parametrize(
    "text",
    [
        "url=mysql+pymysql://root:planted@/:planted@db/tiflow",
        "https://host/path?a=1&sig=planted",
        f"token tf_0123456789ab_planted{'0' * 40}",
        "-----BEGIN EC PRIVATE KEY-----\nplanted\n-----END EC PRIVATE KEY-----",
        'DB_PASSWORD="is planted"',
        "Bearer planted0123456789",
        "curl -H 'Authorization: Bearer planted' -H 'X-Api-Key: planted' -u bob:planted",
        "run --token planted --db-password 'is planted' password=a&planted",
        '{"password": "is planted", "pin_key": 1}',
        r'"{\"password\": \"is planted\"}"',
        "https://planted@host/repository",
        "tokens=planted access_tokens=12planted tokens=1,password=planted author=bob,PGPASSWORD=planted",
        "commonKey=planted bypass_secret=planted X-Amz-Signature=planted authorization=planted",
        "password = planted(1)x token=None-planted password=planted(1)",
        'password: str = "planted"; token == "planted"',
        '    |   File "driver.pyx", line 1, in connect\n    | OperationalError: host=db password=planted',
        "x-vercel-protection-bypass=planted signatureValue=planted signing_salt=planted",
    ],
)
def test_secrets_are_masked(text: str):
    assert "planted" not in masked_text(f"before {text} after")
    assert masked_text(f"before {text} after").split()[-1] == "after"
    assert "planted" not in str(masked({"a": [{"b": text}], "url": "mysql://u:is planted@db"}))


def traceback_with(source: str) -> str:
    return f'Traceback (most recent call last):\n  File "a.py", line 1, in f\n    {source}\nKeyError: 1'


@pytest.mark.parametrize(
    "text",
    [
        "used tokens=1200, max_tokens=4096 and input_tokens: 57 (token_count=3)",
        '{"input_tokens": 57, "totalTokens": 1.5, "next_token": null}',
        "train --max-tokens 100 --tokens 5 --author Ada --tokenizer bert",
        "passed=3 author=Ada keyword=tea monkey=George design=flat signal=TERM",
        'token = get_token()\nkey = os.environ["KEY"]\nsecret = os.getenv("SECRET")\nif token == other:',
        "def log_in(token: str, password=None): return sorted(rows, key=lambda row: row.id)",
        traceback_with("token = get_token()"),
        traceback_with('ask(api_key=os.environ["KEY"], token=os.getenv("TOKEN"), secret=settings.get("secret"))'),
        traceback_with('token = get_token("ada", key=1)'),
        traceback_with('reply = ask(api_key=settings.key, tokens=len(text), headers={"token": token})'),
    ],
)
def test_code_counts_and_ordinary_words_are_not_masked(text: str):
    assert masked_text(text) == text


@pytest.mark.parametrize(
    "source",
    [
        'connect(user, password="is 4711", token=token)',
        'connect("host=db password=4711")',
        "connect({'password': 4711}, api_key=b'4711')",
        'token = SecretStr("4711")',
        "connect()  # password=4711",
        'connect("""password=4711',
        'connect(password=base64.b64decode("4711"))',
        'connect(api_keys=["4711"])',
        'connect(password=u"4711")',
    ],
)
def test_the_literals_in_source_code_are_masked(source: str):
    assert "4711" not in masked_text(traceback_with(source))
    assert "4711" not in masked_text(source)
    assert "4711" not in masked_text(traceback_with("f()") + " password=a4711")


def test_a_number_is_shown_only_if_it_counts_tokens():
    counts = {"input_tokens": 57, "prompt_tokens_details": {"cached_tokens": 0}, "next_token": None}
    secrets = {"token": 4711, "password": 4711, "tokens": ["4711"], "access_tokens": "4711"}

    assert masked(counts) == counts
    assert value_text(counts) == repr(counts)
    assert value_text(["What is a token?", "A word."]) == "['What is a token?', 'A word.']"
    assert "4711" not in f"{masked(secrets)} {value_text(secrets)}"


def test_arguments_and_labels_are_masked():
    argv = [
        "--token",
        "S 1",
        "-u",
        "bob:S 2",
        "--password=S 3",
        "--token-file",
        "f",
        "--no-auth",
        "--fast",
        "-u",
        "x",
    ]
    shown = ["--token", "******", "-u", "bob:******", "--password=******", *argv[5:]]
    assert masked({"argv": argv, "labels": {"db_password": "S4"}, "key-path": "k"}) == {
        "argv": shown,
        "labels": {"db_password": "******"},
        "key-path": "k",
    }
