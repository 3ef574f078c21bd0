"""Secrets are masked in texts, arguments and labels, for example in the bundle of `tiflow doctor`."""

import pytest

from tiflow.base.secret_patterns import masked, masked_text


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
    ],
)
def test_secrets_are_masked(text: str):
    assert "planted" not in masked_text(f"before {text} after")
    assert masked_text(f"before {text} after").split()[-1] == "after"
    assert "planted" not in str(masked({"a": [{"b": text}], "url": "mysql://u:is planted@db"}))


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
