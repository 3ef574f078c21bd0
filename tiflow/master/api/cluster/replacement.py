"""What a remaining master does for `install.sh --replace-master`. See `tiflow.cli.install.replacement`."""

import asyncio
import os
import signal
from pathlib import Path

from tiflow.base.addresses import normal_address
from tiflow.base.user_text import read_text
from tiflow.config.master import NEW_PEERS_FILE
from tiflow.errors import FailedPrecondition, InvalidArgument
from tiflow.master.context import Context
from tiflow.rpc.api.cluster import SHARED_VARIABLES, ReadMasterSettings, ReplacePeer
from tiflow.security.files import write_file
from tiflow.security.principal import MASTER, Caller

#: The systemd unit sets this variable to the directory of the settings, and so promises to apply NEW_PEERS_FILE.
UNIT_VARIABLE = "INSTALLED_SETTINGS_DIR"
REPLY_S = 0.2  #: the time for the reply before the master stops


class ReplacementService:
    def __init__(self, context: Context) -> None:
        self._context = context

    async def read_settings(
        self, request: ReadMasterSettings, caller: Caller
    ) -> tuple[dict[str, str], dict[str, str]]:
        directory = self._settings_dir(caller)
        variables = {name: value for name, value in os.environ.items() if SHARED_VARIABLES.fullmatch(name)}
        try:
            return await asyncio.to_thread(_read_files, directory), variables
        except (OSError, InvalidArgument) as error:
            raise FailedPrecondition(f"{self._context.config.name} cannot read its settings: {error}") from None

    async def replace_peer(self, request: ReplacePeer, caller: Caller) -> None:
        self._settings_dir(caller)
        config = self._context.config
        new = normal_address(request.new_address, "new_address")
        if new in config.raft.addresses:
            return
        lost = [one.address for one in await self._context.other_masters.statuses() if not one.reachable]
        if lost != [request.old_address]:
            raise FailedPrecondition(
                f"{request.old_address}: is not the only master that {config.name} cannot reach; stop that master, "
                "and start all others"
            )
        peers = list(config.raft.peers)
        peers[config.raft.addresses.index(request.old_address)] = new
        await asyncio.to_thread(write_file, Path(config.data_dir, NEW_PEERS_FILE), ",".join(peers).encode())
        asyncio.get_running_loop().call_later(REPLY_S, signal.raise_signal, signal.SIGTERM)

    def _settings_dir(self, caller: Caller) -> Path:
        config = self._context.config
        # With `insecure`, every caller has the rights of a master, but must not read the passwords in the settings.
        if UNIT_VARIABLE not in os.environ or config.security.ca_path or caller.principal.kind != MASTER:
            raise FailedPrecondition(
                f"{config.name} does not run with the unit and the CA that install.sh creates; follow "
                '"Replace a master" in the runbooks'
            )
        return Path(os.environ[UNIT_VARIABLE])


def _read_files(directory: Path) -> dict[str, str]:
    """Return master.toml, and the files beside it that it names."""
    text = read_text(directory / "master.toml")
    named = [path for path in directory.iterdir() if f'"{path}"' in text or f"'{path}'" in text]
    return {path.name: read_text(path) for path in named} | {"master.toml": text}
