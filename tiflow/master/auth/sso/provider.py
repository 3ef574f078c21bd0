"""Talks to the OpenID Connect provider. Everything here blocks, so it must run in a thread.

Each login reads the provider's metadata and keys again. Logins are rare, and without a cache, a new key works at once
and a withdrawn key does not.
"""

import hashlib
import ssl
from base64 import b64encode
from http.client import HTTPException, HTTPResponse
from pathlib import Path
from typing import Any, TypeVar
from urllib import request as http
from urllib.parse import quote, urlencode, urlsplit

from authlib.oauth2.rfc6749.parameters import prepare_grant_uri
from authlib.oauth2.rfc7636 import create_s256_code_challenge
from authlib.oidc.core import CodeIDToken
from joserfc import jwt
from joserfc.errors import JoseError
from joserfc.jwk import KeySet
from joserfc.jws import JWSRegistry
from msgspec import Struct, json

from tiflow.base.addresses import is_loopback
from tiflow.base.text import show
from tiflow.base.user_text import decode_text
from tiflow.config.sso import SsoConfig, is_protected_url
from tiflow.errors import FailedPrecondition, Unauthenticated, Unavailable

T = TypeVar("T")

SOCKET_S = 5.0  #: time limit for connecting, and for each read
ANSWER_BYTES_MAX = 256 << 10
LEEWAY_S = 60  #: by how much the provider's clock may differ from this master's clock
#: Only algorithms with public keys. With HS256, everyone who knows the client's secret could sign.
ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "Ed25519", "EdDSA")


class _Metadata(Struct, frozen=True):
    """The endpoints that an identity provider publishes; see OpenID Connect Discovery 1.0, section 3."""

    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str = ""
    token_endpoint_auth_methods_supported: tuple[str, ...] = ("client_secret_basic",)


class _Tokens(Struct, frozen=True):
    id_token: str
    access_token: str


class _Failure(Struct, frozen=True):
    error: str
    error_description: str = ""


def derive(purpose: str, secret: str) -> str:
    """Return the state, the nonce or the verifier of a login. None of them reveals the secret or the other two."""
    return hashlib.sha256(f"{purpose} {secret}".encode()).hexdigest()


class Provider:
    """A client of the OpenID Connect provider, for one step of one login. The constructor sends a request.

    Raises:
        Unavailable: The provider does not answer, or its answer cannot be read.
        FailedPrecondition: The provider or the settings are set up wrongly.
        Unauthenticated: The provider refuses the code, or its answer is not valid for this login.
    """

    def __init__(self, config: SsoConfig, redirect_uri: str) -> None:
        self._config = config
        self._redirect_uri = redirect_uri
        self._opener = _opener(config)
        self._metadata = self._discover()

    def login_url(self, secret: str, *, asks_again: bool) -> str:
        """Return where the browser logs in. With `asks_again`, the provider ignores its own session."""
        url: str = prepare_grant_uri(
            self._metadata.authorization_endpoint,
            self._config.client_id,
            "code",
            self._redirect_uri,
            " ".join(self._config.scopes),
            derive("state", secret),
            nonce=derive("nonce", secret),
            code_challenge=create_s256_code_challenge(derive("verifier", secret)),
            code_challenge_method="S256",
            prompt="login" if asks_again else None,
        )
        return url

    def claims(self, secret: str, code: str) -> dict[str, Any]:
        """Redeem a code, and return what the provider says about the person."""
        tokens = self._redeem(code, derive("verifier", secret))
        claims = self._validate(tokens, derive("nonce", secret))
        wanted = {"email", "email_verified", self._config.name_claim}
        if any(rule.groups for rule in self._config.rules):
            wanted.add(self._config.groups_claim)
        if wanted <= claims.keys() or not self._metadata.userinfo_endpoint:
            return claims
        return self._with_userinfo(claims, tokens.access_token)

    def _discover(self) -> _Metadata:
        issuer = self._config.issuer
        metadata = self._fetch(f"{issuer.rstrip('/')}/.well-known/openid-configuration", _Metadata)
        if metadata.issuer != issuer:
            raise FailedPrecondition(
                f"sso.issuer = {show(issuer)}: the provider calls itself {show(metadata.issuer)}; both must be equal"
            )
        urls = [metadata.authorization_endpoint, metadata.token_endpoint, metadata.jwks_uri]
        if metadata.userinfo_endpoint:
            urls.append(metadata.userinfo_endpoint)
        for url in urls:
            if not is_protected_url(url):
                raise FailedPrecondition(f"the provider names the endpoint {show(url)}; set it up to use https")
        return metadata

    def _redeem(self, code: str, verifier: str) -> _Tokens:
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": self._redirect_uri,
            "code_verifier": verifier,
        }
        client_id, client_secret, authorization = self._config.client_id, read_client_secret(self._config), ""
        if not client_secret:
            form["client_id"] = client_id
        elif "client_secret_basic" in self._metadata.token_endpoint_auth_methods_supported:
            pair = f"{quote(client_id, '')}:{quote(client_secret, '')}"  # RFC 6749, section 2.3.1
            authorization = f"Basic {b64encode(pair.encode()).decode()}"
        else:
            form |= {"client_id": client_id, "client_secret": client_secret}
        return self._fetch(self._metadata.token_endpoint, _Tokens, authorization, urlencode(form).encode())

    def _validate(self, tokens: _Tokens, nonce: str) -> dict[str, Any]:
        keys: Any = self._fetch(self._metadata.jwks_uri, dict[str, Any])
        client_id = self._config.client_id
        expected: Any = {
            "iss": {"essential": True, "value": self._config.issuer},
            "aud": {"essential": True, "value": client_id},
            "sub": {"essential": True},
        }
        login = {"nonce": nonce, "client_id": client_id, "access_token": tokens.access_token}
        registry = JWSRegistry(algorithms=ALGORITHMS, strict_check_header=False)  # providers add their own headers
        try:
            token = jwt.decode(tokens.id_token, KeySet.import_key_set(keys), registry=registry)
            claims = CodeIDToken(token.claims, token.header, expected, login)
            claims.validate(leeway=LEEWAY_S)
        except (JoseError, ValueError, TypeError, KeyError) as error:  # the last three for malformed keys or claims
            raise Unauthenticated(
                f"the provider's ID token is not valid ({error!s:.200}); try again, or ask an administrator to check "
                "[sso] and the masters' clocks"
            ) from None
        return dict(claims)

    def _with_userinfo(self, claims: dict[str, Any], access_token: str) -> dict[str, Any]:
        """Add the claims that many providers leave out of the ID token."""
        userinfo = self._fetch(self._metadata.userinfo_endpoint, dict[str, Any], f"Bearer {access_token}")
        if userinfo.get("sub") != claims["sub"]:
            raise Unauthenticated("the provider's user info describes another person than its ID token; try again")
        merged = userinfo | claims
        # A verification counts only for the address that came with it.
        source = claims if {"email", "email_verified"} <= claims.keys() else userinfo
        if source.get("email") != merged.get("email"):
            source = {}
        merged["email_verified"] = source.get("email_verified")
        return merged

    def _fetch(self, url: str, kind: type[T], authorization: str = "", form: bytes | None = None) -> T:
        headers = {"Accept": "application/json", "User-Agent": "tiflow"}
        if authorization:
            headers["Authorization"] = authorization
        try:
            response: HTTPResponse = self._opener.open(http.Request(url, form, headers), timeout=SOCKET_S)
            with response:
                body = response.read(ANSWER_BYTES_MAX + 1)
        except (OSError, HTTPException) as error:
            raise _unusable(url, f"cannot be reached ({getattr(error, 'reason', error)!s:.200})") from None
        except ValueError:  # its message may quote the access token
            raise _unusable(url, "has sent a URL or a token with invalid characters") from None
        if len(body) > ANSWER_BYTES_MAX:
            raise _unusable(url, f"has sent more than {ANSWER_BYTES_MAX} bytes")
        if response.status != 200:
            raise _refusal(url, response.status, body)
        try:
            return json.decode(body, type=kind)
        except (ValueError, RecursionError) as error:
            raise _unusable(url, f"has sent an unexpected answer ({error!s:.200})") from None


def read_client_secret(config: SsoConfig) -> str:
    """Return the secret; "" for a public client. Each login reads it, so a new secret needs no restart."""
    path = config.client_secret_file
    if not path:
        return ""
    try:
        with Path(path).open("rb") as file:
            secret = decode_text(file.read(ANSWER_BYTES_MAX), f"sso.client-secret-file = {path}").strip()
    except OSError as error:
        problem = f"cannot be read ({error.strerror})"
    else:
        if secret:
            return secret
        problem = "is empty"
    raise FailedPrecondition(f"sso.client-secret-file = {path}: {problem}; store the client's secret in this file")


def tls_context(config: SsoConfig) -> ssl.SSLContext:
    """Return the context that verifies the provider's certificate. Raises FailedPrecondition."""
    try:
        return ssl.create_default_context(cafile=config.ca_path or None)
    except OSError as error:
        raise FailedPrecondition(
            f"sso.ca-path = {config.ca_path}: cannot be loaded ({error.strerror}); specify a PEM certificate"
        ) from None


def _opener(config: SsoConfig) -> http.OpenerDirector:
    """Return a client that follows no redirects, because a redirect could take the credentials elsewhere."""
    opener = http.OpenerDirector()
    issuer = urlsplit(config.issuer)
    if not is_loopback(issuer.hostname or ""):
        opener.add_handler(http.ProxyHandler())  # follows https_proxy and no_proxy
    if issuer.scheme == "http":
        opener.add_handler(http.HTTPHandler())
    opener.add_handler(http.HTTPSHandler(context=tls_context(config)))
    opener.add_handler(http.UnknownHandler())
    return opener


def _refusal(url: str, status: int, body: bytes) -> Unauthenticated | Unavailable:
    try:
        failure = json.decode(body, type=_Failure)
    except (ValueError, RecursionError):
        return _unusable(url, f"has answered with the status {status}")
    reason = f"{failure.error}: {failure.error_description}".removesuffix(": ")
    remedy = "ask an administrator to check [sso] in the masters' settings"
    if failure.error == "invalid_grant":
        remedy = "it may have expired or been used already, so try again"
    return Unauthenticated(f"the provider has refused this login ({reason:.300}); {remedy}")


def _unusable(url: str, problem: str) -> Unavailable:
    return Unavailable(f"the provider at {url:.200} {problem}; try again later, or log in with a token")
