"""Handlers for tokens, joining and secrets. Each handler replaces `State.access`, so readers notice the change."""

from collections.abc import Container, Iterable

from msgspec.structs import replace

from tiflow.errors import (
    AlreadyExists,
    FailedPrecondition,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unauthenticated,
)
from tiflow.sched.apply.projects import check_not_deleted
from tiflow.sched.state.commands import (
    AddToken,
    AdmitExecutor,
    CloseJoining,
    DeleteSecret,
    OpenJoining,
    PutSecret,
    ResealSecrets,
    RevokeCertificates,
    RevokeToken,
    UseToken,
)
from tiflow.sched.state.draft import Draft
from tiflow.sched.state.model import (
    AccessToken,
    Group,
    Job,
    OpenJoin,
    Secret,
    group_spec,
)
from tiflow.sched.state.quota import ROW_BYTES, Level, check_quota
from tiflow.sched.state.tables import Tables
from tiflow.spec.model import SECRET_FILE
from tiflow.spec.steps import Need

HOUR_HAS_PASSED = "the first hour of the cluster has passed"


def add_token(draft: Draft, command: AddToken) -> AccessToken:
    state, token = draft.state, command.token
    known = draft.access.token(token.id)
    if known is not None:
        if known.digest != token.digest:
            raise AlreadyExists(f"token {token.id} already exists; create another one")
        return known
    for project in token.projects:
        check_not_deleted(state, project)
    kept = tuple(one for one in draft.access.tokens if not _is_old(one, state.wall_ms - state.bounds.tokens_kept_ms))
    if len(draft.access.tokens) < state.bounds.tokens_max // 2:
        # keep expired tokens while there is room, so that their owners get "expired" rather than "unknown token"
        fresh = {one.id for one in kept}
        kept = tuple(one for one in draft.access.tokens if one.id in fresh or _is_remembered(one, state.wall_ms))
    if len(kept) >= state.bounds.tokens_max:
        raise ResourceExhausted(
            f"at most {state.bounds.tokens_max} tokens can exist, including those that ended in the last "
            f"{state.bounds.tokens_kept_ms // 60_000} minutes; revoke some, and wait"
        )
    token = replace(token, created_at_ms=state.wall_ms)
    draft.access = replace(draft.access, tokens=(*kept, token))
    if token.master:
        others = set(command.masters) - {token.master}
        for one in kept:
            if one.master and one.master not in others and not one.revoked_at_ms:
                revoke_token(draft, RevokeToken(one))
    return token


def revoke_token(draft: Draft, command: RevokeToken) -> AccessToken:
    token = draft.access.token(command.token.id) or command.token
    draft.access = replace(draft.access, revoked_revision=draft.state.revision)
    return _put(draft, replace(token, revoked_at_ms=token.revoked_at_ms or draft.state.wall_ms))


def use_token(draft: Draft, command: UseToken) -> None:
    token = draft.access.token(command.id)
    if token is None or token.revoked_at_ms or token.used_by not in (b"", command.by):
        raise Unauthenticated(
            f"token {command.id} was already used; create another with `tiflow token create --role executor`"
        )
    _put(draft, replace(token, used_by=command.by))


def revoke_certificates(draft: Draft, command: RevokeCertificates) -> None:
    state, old = draft.state, draft.access.revoked_names
    if command.name not in old and len(old) >= state.bounds.revoked_names_max:
        raise ResourceExhausted(f"at most {state.bounds.revoked_names_max} names can be revoked; replace the CA")
    names = old | {command.name: max(state.wall_ms, old.get(command.name, 0) + 1)}
    names |= {f"{command.name}/{id}": state.wall_ms for id in command.join_tokens}
    draft.access = replace(draft.access, revoked_names=names, revoked_revision=state.revision)


def open_joining(draft: Draft, command: OpenJoining) -> None:
    if draft.access.open_join is not None or draft.access.secrets:
        return
    state = draft.state
    left_ms = min(command.until_ms - state.wall_ms, state.bounds.open_join_ms)
    window = OpenJoin(state.wall_ms + left_ms, state.now_ms + left_ms, masters=command.masters)
    draft.access = replace(draft.access, open_join=window)


def close_joining(draft: Draft, command: CloseJoining) -> None:
    window = draft.access.open_join or OpenJoin()
    if not window.closed:
        draft.access = replace(draft.access, open_join=replace(window, closed=command.reason))


def admit_executor(draft: Draft, command: AdmitExecutor) -> None:
    state, access, executor = draft.state, draft.access, command.executor
    window = access.open_join
    if window is None or window.closed or window.has_expired(state.wall_ms, state.now_ms):
        raise Unauthenticated("joining without a token is closed")
    revoked_hosts = {one.host for one in window.executors if one.name in access.revoked_names}
    if executor.name in access.revoked_names or executor.host in revoked_hosts:
        raise Unauthenticated(f"an executor with the name {executor.name} or the host {executor.host} was revoked")
    if executor in window.executors:
        return
    names = {one.name for one in state.executors.values()} | {one.name for one in window.executors}
    if executor.name in names:
        raise Unauthenticated(f"another executor has already joined as {executor.name}")
    if len(window.executors) >= state.bounds.open_join_executors_max:
        raise Unauthenticated(f"at most {state.bounds.open_join_executors_max} executors can join without a token")
    draft.access = replace(access, open_join=replace(window, executors=(*window.executors, executor)))


def put_secret(draft: Draft, command: PutSecret) -> Secret | None:
    if command.secret.key_id in draft.access.retired_keys:
        return None
    bounds, secret = draft.state.bounds, replace(command.secret, changed_at_ms=draft.state.wall_ms)
    secrets = draft.access.secrets | {secret.name: secret}
    project = secret.name.partition("/")[0]
    check_not_deleted(draft.state, project)
    sizes = [len(one.sealed) for one in secrets.values() if one.name.startswith(f"{project}/")]
    if len(sizes) > bounds.secrets_max or sum(sizes) > bounds.secrets_bytes_max:
        raise ResourceExhausted(
            f"project {project} can have at most {bounds.secrets_max} secrets with {bounds.secrets_bytes_max} bytes "
            "in total; delete some"
        )
    old = draft.access.secrets.get(secret.name)
    more_bytes = len(secret.sealed)
    if old is None:
        more_bytes += ROW_BYTES
    else:
        more_bytes -= len(old.sealed)
    check_quota(draft.state, project, Need(more_bytes), Level.SUBMITTED)
    draft.access = replace(draft.access, secrets=secrets)
    if draft.access.open_join is not None:  # an executor that joins without a token could otherwise read every secret
        close_joining(draft, CloseJoining("a secret was stored"))
    return secret


def delete_secret(draft: Draft, command: DeleteSecret) -> None:
    if command.name not in draft.access.secrets:
        raise NotFound(f"secret {command.name} not found; `tiflow secret list` lists the secrets")
    others = {name: one for name, one in draft.access.secrets.items() if name != command.name}
    draft.access = replace(draft.access, secrets=others)


def reseal_secrets(draft: Draft, command: ResealSecrets) -> bool:
    """Return whether the rotation is complete."""
    access, secrets = draft.access, dict(draft.access.secrets)
    if command.key_id in access.retired_keys:
        raise FailedPrecondition(f"another rotation has retired the key {command.key_id}; try again")
    for name, (old_nonce, sealed) in command.sealed.items():
        if name in secrets and secrets[name].sealed.startswith(old_nonce):
            secrets[name] = replace(secrets[name], key_id=command.key_id, sealed=sealed)
    is_complete = all(one.key_id == command.key_id for one in secrets.values())
    retired = access.retired_keys
    if is_complete:
        retired = tuple(dict.fromkeys((*command.retired_keys, *retired)))[: draft.state.bounds.secrets_max]
    draft.access = replace(access, secrets=secrets, retired_keys=retired)
    return is_complete


def secrets_of(state: Tables, project: str, sources: Iterable[str]) -> list[Secret]:
    """Return the stored secrets that a job of this project refers to. Raises PermissionDenied or NotFound."""
    names = [name for name in sources if not name.startswith(SECRET_FILE)]
    for name in names:
        owner = name.partition("/")[0]
        if owner != project:
            raise PermissionDenied(
                f'secret {name}: belongs to project {owner}, not to project {project}; set project = "{owner}"'
            )
        if name not in state.access.secrets:
            raise NotFound(_not_found(name))
    return [state.access.secrets[name] for name in names]


def missing_secret(state: Tables, job: Job, group: Group, keys: Container[str] | None) -> str:
    """Return why the tasks of a group must wait for a secret, or "" if they need not wait.

    After a restore, a secret or its key may arrive later than the jobs that need it. `keys` holds the ids of the
    leader's keys. If it is None, the leader is assumed to have every key.
    """
    name = awaited_secret(state, job, group, keys)
    if not name:
        return ""
    secret = state.access.secrets.get(name)
    if secret is None:
        return _not_found(name)
    return (
        f"secret {name}: no running master has its key; start the master that has it, copy "
        f"secret-keys/{secret.key_id} into a master's data directory, or run "
        f"`tiflow secret put {name}` again"
    )


def awaited_secret(state: Tables, job: Job, group: Group, keys: Container[str] | None) -> str:
    """Return the name of the secret that `missing_secret` reports, or ""."""
    for name in group_spec(job, group).secrets.values():
        if name.startswith(f"{job.spec.project}/") and not is_usable(state, name, keys):
            return name
    return ""


def is_usable(state: Tables, name: str, keys: Container[str] | None) -> bool:
    """Whether a secret exists, and the leader has its key."""
    secret = state.access.secrets.get(name)
    return secret is not None and (keys is None or secret.key_id in keys)


def _not_found(name: str) -> str:
    return f"secret {name} not found; an administrator can store it with `tiflow secret put {name}`"


def _put(draft: Draft, token: AccessToken) -> AccessToken:
    others = (one for one in draft.access.tokens if one.id != token.id)
    draft.access = replace(draft.access, tokens=(*others, token))
    return token


def _is_remembered(token: AccessToken, now_ms: int) -> bool:
    """Whether a token has been expired for less time than it was valid."""
    lifetime_ms = token.expires_at_ms - token.created_at_ms
    return not token.revoked_at_ms and now_ms - token.expires_at_ms < lifetime_ms


def _is_old(token: AccessToken, before_ms: int) -> bool:
    """Whether a token can be forgotten. A token in a master's file never can, because it would become valid again."""
    return not token.is_in_file and 0 < (token.revoked_at_ms or token.expires_at_ms) < before_ms
