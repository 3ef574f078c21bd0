"""The privileges of a user, as SHOW GRANTS lists them.

information_schema silently leaves out what a user may not see. A read-only server also refuses every statement that
could test the TRIGGER privilege, so the grants have to be read.
"""

import re
from collections import defaultdict

from tiflow_replicate.columns import quote_name
from tiflow_replicate.database import Database

_GRANT = re.compile(r"(GRANT|REVOKE) ([A-Z_, ]+) ON (?:\*|`((?:[^`]|``)+)`|(\w+))\.\* ")
_WILDCARDS = {"%": ".*", "_": "."}


class Grants:
    """The global and schema privileges of a connection's user and active roles. Raises SqlError.

    The connection must be newer than the grants, because a server applies global privileges only at login.
    """

    def __init__(self, database: Database) -> None:
        self.user = quote_account(database.value("SELECT CURRENT_USER()"))
        settings = database.variables("partial_revokes", "lower_case_table_names")
        self._has_wildcards = settings.get("partial_revokes") != "ON"
        self._ignores_case = settings["lower_case_table_names"] != "0"
        self._granted: dict[str, set[str]] = defaultdict(set)  #: by schema pattern; "" is the whole server
        self._revoked: dict[str, set[str]] = defaultdict(set)  #: exceptions to global privileges, by schema
        for (line,) in database.rows("SHOW GRANTS"):
            if found := _GRANT.match(line):
                verb, privileges, quoted, bare = found.groups("")
                pattern = quoted.replace("``", "`") or bare
                listed = self._granted if verb == "GRANT" else self._revoked
                listed[pattern].update(name.strip() for name in privileges.split(","))

    def has_global(self, privilege: str, schema: str) -> bool:
        """Whether a privilege is granted on *.*, and not revoked for this schema."""
        revoked = any(_includes(self._revoked[name], privilege) for name in self._revoked if self._is(name, schema))
        return _includes(self._granted[""], privilege) and not revoked

    def missing(self, privilege: str, schema: str) -> list[str]:
        """Return the GRANT statements that the user needs to be sure of a privilege on a whole schema."""
        if self.has_global(privilege, schema):
            return []
        # A server applies only one of the matching patterns: the exact name, or else one that is hard to predict.
        # So existing patterns are extended. A new grant for the exact name would hide their privileges.
        matching = [pattern for pattern in self._granted if pattern and self._matches(pattern, schema)]
        escaped = re.sub(r"([\\%_])", r"\\\1", schema)
        exact = [pattern for pattern in matching if self._is(pattern, escaped)]
        return [
            f"GRANT {privilege} ON {quote_name(pattern)}.* TO {self.user}"
            for pattern in exact or matching or [schema]
            if not _includes(self._granted.get(pattern, set()), privilege)
        ]

    def _is(self, name: str, schema: str) -> bool:
        return name == schema or (self._ignores_case and name.lower() == schema.lower())

    def _matches(self, pattern: str, schema: str) -> bool:
        if not self._has_wildcards:
            return self._is(pattern, schema)
        expression = re.sub(r"\\?(.)", lambda part: _WILDCARDS.get(part[0], re.escape(part[1])), pattern)
        return re.fullmatch(expression, schema, re.IGNORECASE if self._ignores_case else 0) is not None


def quote_account(account: str) -> str:
    """Quote "user@host". A role of MariaDB has no host."""
    return "@".join(quote_name(part) for part in account.rsplit("@", 1)).removesuffix("@``")


def _includes(privileges: set[str], privilege: str) -> bool:
    return privilege in privileges or "ALL PRIVILEGES" in privileges
