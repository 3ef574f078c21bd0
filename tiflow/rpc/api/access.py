"""Requests for tokens, certificates, tickets and secrets, and for joining a cluster."""

from typing import Annotated, TypeAlias

from msgspec import Meta, Struct

from tiflow.rpc.api.request import SAFE, SAFE_DELETE, Count, Request, Text
from tiflow.security import tokens
from tiflow.security.principal import ADMIN, EXECUTOR, JOIN, METRICS, VIEWER, Principal
from tiflow.security.rights import MASTERS_ONLY, Right
from tiflow.security.tokens import DEFAULT_TTL_S, TokenInfo
from tiflow.spec.model import Millis
from tiflow.views.records import SecretInfo

TTL_MS_MAX = 3_650 * 86_400_000
TokenId: TypeAlias = Annotated[str, Meta(pattern=f"^{tokens.ID}$", max_length=12)]
Digest: TypeAlias = Annotated[bytes, Meta(min_length=32, max_length=32)]


class GetCaller(Request[Principal], frozen=True):
    right = Right(VIEWER, also=(EXECUTOR, METRICS, JOIN), is_common=True)
    reads = True
    anywhere = True


class CreateToken(Request[TokenInfo], frozen=True):
    """Register a token. The client generates the token, so that the request can be repeated."""

    right = Right(ADMIN)
    if_unanswered = "a repeat creates a second token; if `tiflow token list` shows the token {id}, revoke it"
    id: TokenId
    digest: Digest
    name: Text
    role: Text
    projects: tuple[Text, ...] = ()
    ttl_ms: Annotated[Millis, Meta(ge=0, le=TTL_MS_MAX)] = DEFAULT_TTL_S * 1_000  #: 0: it never expires


class ListTokens(Request[tuple[TokenInfo, ...]], frozen=True):
    right = Right(ADMIN)
    reads = True


class RevokeToken(Request[TokenInfo], frozen=True):
    right = Right(ADMIN)
    if_unanswered = SAFE
    id: TokenId
    keep_executors: bool = False  #: whether the registered executors keep the certificates from a join token


class RevokeCertificates(Request[int], frozen=True):
    """Revoke the certificates of a name. Return the revocation number, which later certificates must contain."""

    right = Right(ADMIN)
    if_unanswered = (
        "you can repeat it, which also revokes the certificates of {name} that were issued in the meantime"
    )
    name: Text


class IssueCertificate(Request[tuple[bytes, bytes]], frozen=True):
    """Sign an executor's key, and return the trusted CAs and the certificate as PEM.

    The executor needs a join token or a certificate, unless joining is open.
    """

    right = Right(also=(EXECUTOR, JOIN), joins=True, is_filtered=True)
    if_unanswered = (
        "you can repeat it; if the join token is then refused as used, create another with `tiflow token create`"
    )
    name: Text  #: "": the caller's name
    host: Text
    public_key: Annotated[bytes, Meta(max_length=256)]  #: DER


class GetAuthority(Request[str], frozen=True):
    """Return the hexadecimal SHA-256 of the masters' CA, which is the suffix of new tokens; "" without TLS."""

    right = Right(ADMIN)
    reads = True
    for_executor: bool = False  #: whether to fail if the masters cannot sign the certificate of an executor


class Admission(Struct, frozen=True):
    authority: bytes  #: the certificate of the CA, as PEM
    authority_key: bytes  #: its private key, as PEM
    until_ms: Millis  #: when joining closes


class AdmitMaster(Request[Admission], frozen=True):
    """Send the CA of a new cluster to one of the configured peers, while joining is open."""

    right = Right(joins=True, is_audited=True)
    if_unanswered = SAFE
    anywhere = True
    address: Text  #: advertise address of the peer
    secret: Digest  #: random, and the same when the request is repeated


class CloseJoining(Request[None], frozen=True):
    """Require a token from all executors that join from now on."""

    right = Right(ADMIN)
    if_unanswered = SAFE


class GetTicket(Request[bytes], frozen=True):
    """Return a ticket for a job's results and logs on one executor; b"" if the leader lacks the executor's key."""

    right = Right(VIEWER, is_audited=True, uid="uid")
    reads = True
    uid: Count
    executor: Text  #: uid of the executor


# ---- secrets of jobs


class PutSecret(Request[SecretInfo], frozen=True):
    right = Right(ADMIN)
    if_unanswered = SAFE
    name: Text  #: PROJECT/NAME
    value: str


class ListSecrets(Request[tuple[SecretInfo, ...]], frozen=True):
    right = Right(ADMIN)
    reads = True


class DeleteSecret(Request[None], frozen=True):
    right = Right(ADMIN)
    if_unanswered = SAFE_DELETE
    name: Text


class RotateSecretKey(Request[tuple[str, bool]], frozen=True):
    """Re-encrypt the next batch of secrets with a new key.

    Return the id of the new key, and whether all secrets now use it, in which case the other keys are retired. Until
    then, repeat the request with that id.
    """

    right = Right(ADMIN)
    if_unanswered = SAFE
    key_id: Text = ""  #: "": generate a new key


# ---- only between masters


class WriteSecretKey(Request[tuple[str, ...]], frozen=True):
    """Store an encryption key for secrets, and return the ids of all keys on this master."""

    right = MASTERS_ONLY
    if_unanswered = SAFE
    anywhere = True
    key: Digest


class ReadSecretKey(Request[bytes | None], frozen=True):
    """Return an encryption key for secrets, even a retired one. Without `id`, return any key that is not retired."""

    right = MASTERS_ONLY
    reads = True
    anywhere = True
    id: Annotated[str, Meta(pattern="^[0-9a-f]{16}$", max_length=16)] | None = None


class Authenticate(Request[Principal], frozen=True):
    """Return the principal of a token that a follower does not know."""

    right = MASTERS_ONLY
    reads = True
    token: Text


class ShareToken(Request[None], frozen=True):
    """Make all masters accept the token that is stored in one master's data directory."""

    right = MASTERS_ONLY
    if_unanswered = SAFE
    id: TokenId
    digest: Digest
    address: Text  #: address of that master


class AddLogin(Request[TokenInfo], frozen=True):
    """Register the token of a person whom a master has identified through single sign-on."""

    right = MASTERS_ONLY
    if_unanswered = "log in again"
    id: TokenId
    digest: Digest
    name: Text
    role: Text
    projects: tuple[Text, ...]  #: those that do not exist are left out
    ttl_ms: Annotated[Millis, Meta(gt=0, le=TTL_MS_MAX)]


class AddTokenLogin(Request[None], frozen=True):
    """Register the dashboard session of a person who has logged in with a token."""

    right = MASTERS_ONLY
    if_unanswered = SAFE
    id: TokenId
    digest: Digest
    token_id: TokenId


class AddCommandLineToken(Request[TokenInfo], frozen=True):
    """Register a token that has the name and the rights of a login."""

    right = MASTERS_ONLY
    if_unanswered = SAFE
    id: TokenId
    digest: Digest
    login_id: Text  #: id of the login's token
    ttl_ms: Annotated[Millis, Meta(gt=0, le=TTL_MS_MAX)]  #: counted from the login


class EndLogin(Request[None], frozen=True):
    """End a login. Other tokens are left alone."""

    right = MASTERS_ONLY
    if_unanswered = SAFE
    id: TokenId
