"""Logins and signatures in URLs reach no error and no log."""

import io
import time
from unittest.mock import Mock

import pytest
import structlog

from tiflow.base import shared_store
from tiflow.base.text import show
from tiflow.daemon.log import lines
from tiflow.errors import NotFound, redact
from tiflow.master.executors.task_events import _outcome_of
from tiflow.rpc import tiflow_pb2 as pb
from tiflow.spec import failures, packages
from tiflow.spec.causes import Cause
from tiflow.spec.model import ERROR_CHARS_MAX, Packages

SECRET = "S3CRET"


@pytest.mark.parametrize(
    ("text", "redacted"),
    [
        ("p @ http://ci:S3CRET@127.0.0.1:1/p.whl", "p @ http://******@127.0.0.1:1/p.whl"),
        ("https://S3CRET:x-oauth-basic@host/a", "https://******@host/a"),
        ("git+https://S3CRET@example.com/a.git@v1#egg=a", "git+https://******@example.com/a.git@v1#egg=a"),
        ("mysql://me%40corp:S3%2FCRET@db/x", "mysql://******@db/x"),
        ("s3://key:S3/CR@ET@bucket/x", "s3://******@bucket/x"),
        ("s3://key:123/S3CRET@bucket/x", "s3://******@bucket/x"),
        ("ftp://me:a?S3#CRET@[::1]:21/x", "ftp://******@[::1]:21/x"),
        ("it ends in http://ci:S3CR", "it ends in http://******"),
        ("(https://a.org/b?Signature=S3CRET&e=1): 403", "(https://a.org/b?Signature=******&e=******): 403"),
        ("`https://a.org/b?S3CRET==#sha256=0`", "`https://a.org/b?******#sha256=0`"),
        ("retries exceeded with url: /b?sig=S3CRET (reset)", "retries exceeded with url: /b?sig=****** (reset)"),
        ('["http://a:S3CRET@h","http://b:S3CRET@h"]', '["http://******@h","http://******@h"]'),
        (f"404 for url: https://chat/services/T01/B02/{SECRET * 4}.", "404 for url: https://chat/services/******."),
        (f"with url: /api/webhooks/123/{SECRET * 4} (reset)", "with url: /api/webhooks/****** (reset)"),
        (f"https://chat/hooks/{SECRET * 4}", "https://chat/hooks/******"),
        (f"https://chat/bot123:{SECRET * 4}/send", "https://chat/bot******"),
    ],
)
def test_logins_and_queries_are_masked(text: str, redacted: str):
    assert redact(text) == redacted == redact(redacted)


@pytest.mark.parametrize(
    "text",
    [
        "git+https://example.com:8443/a.git@v1 file:///home/me@corp/x http://[::1]:80, http://db:80: refused",
        "use http://HOST:PORT or mysql://USER:PASSWORD@HOST/DB; is it up? colou?r me@example.org ?dry_run=true",
        '{"url":"http://host","a":"b"}',
        "/app/services/billing/invoices_of_the_month.py /app/hooks/send_the_invoices_of_the_month.py",
    ],
)
def test_other_text_stays(text: str):
    assert redact(text) == text


def test_a_login_is_masked_where_a_library_quotes_it():
    assert "CRET" not in redact('Invalid bucket name "key:S3/CRET@b"', "s3://key:S3%2FCRET@b/x")


@pytest.mark.parametrize("part", ["://", "://a", "://a:@", "a?", "a?a", "@a.", "a?a=&", "a", "/services/T", "/bot1"])
def test_hostile_text_takes_linear_time(part: str):
    started_s = time.process_time()
    redact(f"x://a:b{part * 20_000}?")
    assert time.process_time() - started_s < 2


@pytest.mark.parametrize("padding", [0, 60, 100, 240, ERROR_CHARS_MAX - 20])
def test_no_error_has_the_secret_wherever_it_is_cut(padding: int):
    text = f"{'x' * padding} http://{SECRET * 9}@host/ {'y' * 600}"
    with pytest.raises(OSError, match="nosuch") as stored:
        shared_store.put(f"nosuch://{SECRET}@host/a", b"")
    log = io.StringIO()
    before = structlog.get_config()
    lines.configure("info", log)
    structlog.get_logger().info("event", reason=text, throttle="key", fields={"url": text})
    structlog.configure(**before)
    for shown in (
        str(NotFound(text)),
        show(text),
        failures.cut(text),
        failures.describe(ValueError(text)),
        failures.traceback_of(stored.value),
        packages.describe(Packages((text,))),
        _outcome_of(Mock(), Mock(), pb.TaskEvent(cause=Cause.RELEASED, error=text.replace("//", "//user:"))).message,
        log.getvalue(),
    ):
        assert shown
        assert SECRET[:3] not in shown
