"""The background loops that keep the credentials of callers and of this master up to date."""

import asyncio
from contextlib import suppress

import structlog

from tiflow.daemon.eventloop import next_round
from tiflow.errors import TiflowError
from tiflow.master.context import Context
from tiflow.master.server.requests import RequestRouter
from tiflow.rpc.api.access import ShareToken

CHECK_S = 0.5  #: interval at which the proofs of open streams are checked
SHARE_S = 0.1  #: interval of attempts to share the token of this master

log = structlog.get_logger()


async def watch_callers(context: Context, requests: RequestRouter) -> None:
    while True:
        await next_round(CHECK_S)
        context.authenticator.end_invalid()
        requests.limits.forget_idle()


async def end_old_connections(context: Context) -> None:
    """Make all callers present their certificates again whenever a CA is retired. Runs until it is canceled."""
    if context.identity.tls is None:
        return
    async for _ in context.identity.tls.retirements():
        log.info("authority_retired")
        context.authenticator.end_invalid(all_certificates=True)
        await context.raft.reconnect()


async def keep_files(context: Context, requests: RequestRouter) -> None:
    """Maintain this master's credentials until canceled: replace its admin token if it is revoked, reload changed CA
    files, and share the admin token with the other masters."""
    identity = context.identity
    while True:
        token = context.authenticator.tokens[identity.admin.id]
        try:
            if token.revoked_at_ms:
                await asyncio.to_thread(identity.renew_admin_token)
            if identity.has_new_files():
                await asyncio.to_thread(identity.follow_authority)
        except OSError as error:
            log.error("access_file_not_written", throttle="access", reason=str(error))
        except TiflowError as error:
            log.error("authority_not_changed", throttle="authority", reason=str(error))
        is_shared = context.authenticator.is_admin_token_shared
        if not is_shared and context.state.revision > 0:  # the first command of a cluster sets its format
            with suppress(TiflowError):
                await requests.ask(
                    ShareToken(identity.admin.id, identity.admin.digest, context.config.advertise_addr),
                    requests.own,
                )
        await next_round(CHECK_S if is_shared else SHARE_S)
