"""Principals for the certificates of tests."""

import re

from tiflow.security.principal import ADMIN, EXECUTOR, MASTER, USER, Principal


def named(name: str) -> Principal:
    """m1 is a master, e1 an executor, and every other name an administrator."""
    if re.fullmatch(r"[me]\d+", name):
        return Principal(MASTER if name[0] == "m" else EXECUTOR, name)
    return Principal(USER, name, ADMIN)
