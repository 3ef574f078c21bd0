"""The route that creates tokens."""

from typing import Annotated, Literal

from msgspec import Meta
from msgspec.structs import asdict

from tiflow.rpc import api
from tiflow.security.tokens import TokenInfo, new_token, parse
from tiflow.web.route import Call, Parameters


class TokenSettings(Parameters, frozen=True):
    name: Annotated[api.Text, Meta(description="of its user, for the history of jobs and the audit log")]
    role: Literal["viewer", "submitter", "operator", "admin", "metrics"]
    projects: Annotated[tuple[api.Text, ...], Meta(description="to which the role is limited; default: all")] = ()
    ttl_ms: Annotated[int, Meta(ge=0, le=api.TTL_MS_MAX, description="0: it never expires")] = 0


class NewToken(TokenInfo, frozen=True):
    """`token` cannot be read again, because the masters keep only a digest of it."""

    token: str = ""


async def create_token(call: Call) -> NewToken:
    token = new_token()
    return NewToken(**asdict(await call.ask(api.CreateToken(*parse(token), **asdict(call.body)))), token=token)
