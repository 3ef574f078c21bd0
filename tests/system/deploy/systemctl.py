"""Replaces `systemctl` on a machine without a running systemd.

It starts the command of an installed unit with that unit's user, capabilities, state directory and writable paths.
Unlike systemd, it returns only once the service has logged its start, which is what a reader is told to wait for.
"""

import os
import shlex
import shutil
import signal
import subprocess
import sys
from configparser import ConfigParser, SectionProxy
from pathlib import Path

from tests.support.cluster import eventually
from tests.system.security.machine import open_python

RUNTIME = Path("/var/lib/systemctl")  #: the pid and the log of each service
WAIT_S = 60.0


def start(name: str) -> None:
    unit = ConfigParser(interpolation=None)
    unit.read_string(Path(f"/etc/systemd/system/{name}.service").read_text())
    service = unit["Service"]
    state = Path("/var/lib", service["StateDirectory"])
    if not state.exists():
        state.mkdir(parents=True)
        shutil.chown(state, service["User"], service["Group"])
    state.chmod(int(service["StateDirectoryMode"], 8))

    log = RUNTIME / f"{name}.log"
    with log.open("wb") as output:
        process = subprocess.Popen(
            command(service, state),
            cwd="/",
            env={"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": f"/home/{service['User']}"},
            umask=int(service.get("UMask", "022"), 8),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    (RUNTIME / f"{name}.pid").write_text(f"{process.pid}\n")
    event = f"{name.removeprefix('tiflow-')}_started"
    eventually(lambda: event in log.read_text() or process.poll() is not None, within_s=WAIT_S)
    assert process.poll() is None, log.read_text()


def command(service: SectionProxy, state: Path) -> list[str]:
    steps = []
    if service["ProtectSystem"] == "strict":
        writable = [path.removeprefix("-") for path in service.get("ReadWritePaths", "").split()]
        steps += [f"mount --bind {path} {path}" for path in (state, *writable) if os.path.exists(path)]
        steps += [f"mount -o remount,bind,ro {path}" for path in ("/var/lib", "/var/backups")]
    capabilities = "-all" + service.get("AmbientCapabilities", "").lower().replace("cap_", ",+").replace(" ", "")
    user = f"--reuid={service['User']} --regid={service['Group']} --init-groups --no-new-privs"
    rights = f"--inh-caps={capabilities} --ambient-caps={capabilities} --bounding-set={capabilities}"
    steps.append(f"exec setpriv {user} {rights} {shlex.join(shlex.split(service['ExecStart']))}")
    return ["unshare", "--mount", "sh", "-ec", "\n".join(steps)]


def stop(name: str, how: signal.Signals) -> None:
    file = RUNTIME / f"{name}.pid"
    pid = int(file.read_text())
    os.kill(pid, how)
    file.unlink()
    eventually(lambda: not os.path.exists(f"/proc/{pid}/exe"), within_s=WAIT_S)


def main(verb: str, *words: str) -> None:
    RUNTIME.mkdir(exist_ok=True)
    open_python()
    for name in words:
        if name == "--now":
            continue
        if verb in ("enable", "start"):
            start(name)
        else:
            stop(name, {"stop": signal.SIGTERM, "kill": signal.SIGKILL}[verb])


if __name__ == "__main__":
    main(*sys.argv[1:])
