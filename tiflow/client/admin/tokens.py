"""Management of tokens: `client.tokens`."""

import re
from collections.abc import Sequence

from tiflow.base.arguments import check_type
from tiflow.base.durations import duration_ms
from tiflow.errors import NotFound
from tiflow.rpc.api.access import TTL_MS_MAX, CreateToken, GetAuthority, ListTokens, RevokeToken
from tiflow.rpc.to_masters import MasterChannel
from tiflow.security.principal import JOIN
from tiflow.security.tokens import DEFAULT_TTL_S, ID, TokenInfo, new_token, parse
from tiflow.spec.options import Duration


class Tokens:
    """The tokens of a cluster. All methods require the admin role.

    Example::

        token = client.tokens.create("nightly", "submitter", projects=["research"], ttl="1d")
    """

    def __init__(self, masters: MasterChannel) -> None:
        self._masters = masters

    def create(
        self, name: str, role: str, *, projects: Sequence[str] = (), ttl: Duration | None = DEFAULT_TTL_S
    ) -> str:
        """Create a token and return it. It cannot be retrieved later, because the masters only store its digest.

        With TLS, the token carries the fingerprint of the CA, so its holder needs no `ca_path`.

        Args:
            name: Name of the token's user, as shown in job histories and the audit log.
            role: One of "viewer", "caller", "submitter", "operator", "admin" or "metrics".
            projects: Projects to which the role is limited. Default: all.
            ttl: Time after which the token expires. Default: 90 days. With None, it never expires.

        Raises:
            InvalidArgument: An argument is invalid.
            NotFound: A project does not exist.
        """
        check_type("projects", projects, Sequence[str])
        return self._create("tf", name, role, tuple(projects), ttl)

    def create_for_executor(self, name: str, *, projects: Sequence[str] = (), ttl: Duration = 900.0) -> str:
        """Return a token that lets one executor join under this name before `ttl` has passed.

        With `projects`, the executor is bound to them, so that even its root gets nothing of other projects.

        Raises:
            FailedPrecondition: The masters do not sign certificates.
        """
        check_type("projects", projects, Sequence[str])
        return self._create("tj", name, JOIN, tuple(projects), ttl)

    def _create(self, prefix: str, name: str, role: str, projects: tuple[str, ...], ttl: Duration | None) -> str:
        ttl_ms = 0 if ttl is None else duration_ms(ttl, "ttl", 1_000, TTL_MS_MAX)
        authority = self._masters.call(GetAuthority(for_executor=prefix == "tj"))
        token = new_token(authority, prefix=prefix)
        self._masters.call(CreateToken(*parse(token), name, role, projects, ttl_ms))
        return token

    def list(self) -> tuple[TokenInfo, ...]:
        """List the tokens, sorted by name."""
        return self._masters.call(ListTokens())

    def revoke(self, id: str, *, keep_executors: bool = False) -> TokenInfo:
        """Revoke a token and close its open streams. `id` is its id, or the token itself. Raises NotFound.

        For a join token, this also ends every certificate that has come from it. `keep_executors` spares the
        executors that `admin.executors` lists.
        """
        check_type("id", id, str)
        id = parse(id)[0] or id
        if not re.fullmatch(ID, id):
            own = ", ".join(one.id for one in self.list() if one.name == id and one.state == "valid")
            remedy = "run `tiflow token list` to see the ids"
            if own:
                remedy = f"the tokens with this name are {own}"
            raise NotFound(f"token not found: specify its 12-character id; {remedy}")
        return self._masters.call(RevokeToken(id, keep_executors))
