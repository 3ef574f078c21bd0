"""What `tiflow token revoke` says about the executors of a join token."""

from types import SimpleNamespace
from unittest.mock import Mock

from tiflow.cli.access import token


def test_a_gone_executor_needs_no_confirmation_but_a_certificate_that_stays_is_named(monkeypatch, capsys):
    client = Mock()
    client.tokens.list.return_value = [SimpleNamespace(id="ab", name="batch-*", role="join")]
    client.admin.executors.return_value = [
        SimpleNamespace(name="batch-new", state="gone", joined_with="ab"),
        SimpleNamespace(name="batch-old", state="gone", joined_with=""),
    ]
    monkeypatch.setattr(token, "connect", lambda: client)

    token._show_executors(["ab"], asks=True, keeps=False)

    printed = capsys.readouterr().err
    assert "--certificates batch-old" in printed
    assert "batch-new" not in printed
