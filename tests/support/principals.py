"""Principals for the certificates of tests."""

import re
from pathlib import Path
from unittest import mock

from tiflow.security import certificates
from tiflow.security.principal import ADMIN, EXECUTOR, MASTER, USER, Principal
from tiflow.security.tls import Tls


def named(name: str) -> Principal:
    """m1 is a master, e1 an executor, and every other name an administrator."""
    if re.fullmatch(r"[me]\d+", name):
        return Principal(MASTER if name[0] == "m" else EXECUTOR, name)
    return Principal(USER, name, ADMIN)


def issue_without_role(directory: Path, hosts: list[str]) -> Tls:
    """Return a certificate of the CA in `directory` whose URI is not one of tiflow, as another tool may issue it."""
    with mock.patch.object(certificates, "to_uri", return_value="https://example.invalid/roleless"):
        return Tls(*certificates.issue(directory, Principal(USER, "roleless"), hosts, days=1))
