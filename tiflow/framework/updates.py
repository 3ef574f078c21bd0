"""Decides whether a job master accepts a config that differs from the config that its job started with."""

from typing import Any

from msgspec import msgpack

from tiflow.errors import InvalidArgument
from tiflow.framework.member import Final, JobMaster
from tiflow.framework.port import Response
from tiflow.spec.failures import cut, describe
from tiflow.spec.update import differing_keys

CONFIG_KEY = "tiflow/config"  #: checkpoint with the config to which the other checkpoints belong


def answer_update(master: type[JobMaster], old: bytes, new: bytes) -> Response:
    """Answer `port.CHECK_UPDATE`. Both configs are msgpack."""
    try:
        master._check_config(msgpack.decode(new))
        _check_updatable(master, msgpack.decode(old), msgpack.decode(new))
    except Exception as error:  # noqa: BLE001  the user's check
        reason = str(error) if isinstance(error, ValueError | InvalidArgument | Final) else describe(error)
        return Response(400, body=cut(reason.removeprefix("config: ")).encode())
    return Response()


async def check_against_checkpoints(master: JobMaster, config: bytes) -> bool:
    """Raise Final if the checkpoints were saved under a config that may not be changed to `config` (msgpack).

    This can happen after `--from`, and after an update while the job master was not running.

    Return whether the config still has to be saved. It is saved with the first checkpoint or worker, and may change
    freely until then.
    """
    if master.updatable is None:
        return False
    old = await master.load(CONFIG_KEY)
    if old not in (None, config):
        _check_updatable(type(master), msgpack.decode(old), msgpack.decode(config))
        await master.save(CONFIG_KEY, config)
    return old is None


def _check_updatable(master: type[JobMaster], old: dict[str, Any], new: dict[str, Any]) -> None:
    allowed = master._updatable_keys()
    if allowed is None:
        return
    # no values in the message: they may contain passwords
    fixed = [key for key in differing_keys(old, new) if key not in allowed]
    if fixed:
        raise Final(
            f"{', '.join(fixed)}: cannot change once the job has started (`updatable` in its job type: "
            f"{', '.join(allowed) or 'nothing'}); undo the change, or start from the beginning in a new job"
        )
