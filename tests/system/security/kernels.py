"""Runs tests/system/security/test_sandbox.py on the kernels of Debian, in qemu: `make test-all ONLY=sandbox`.

The guest sees the files of this machine, and keeps its changes in memory."""

import argparse
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[3]
RELEASES = ("bookworm", "trixie")
CGROUPS = {
    "v2": "mount -t cgroup2 cgroup2 /sys/fs/cgroup",
    # Debian 13 reports that it has no memory controller of version 1
    "v1": "mount -t tmpfs tmpfs /sys/fs/cgroup; for one in cpu memory pids; do "
    "mkdir /sys/fs/cgroup/$one; mount -t cgroup -o $one cgroup /sys/fs/cgroup/$one; done",
    "none": "true",
}
MACHINES = (("bookworm", "v1"), ("trixie", "v2"))  #: the default: an old system and a current one
RUN_S_MAX = 3_600
PASSED = "all tests have passed"


def passes(release: str, cgroups: str, rows: str) -> bool:
    subprocess.run([ROOT / "scripts/debian-kernel.sh", release], check=True)
    kernel = ROOT / f".tools/kernel-{release}"
    tests = [sys.executable, "-m", "pytest", "tests/system/security/test_sandbox.py", "-k", rows, "-qs", "--tb=short"]
    with tempfile.NamedTemporaryFile("w", dir=kernel) as script:
        script.write(f"""
            export PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root TERM=dumb TIFLOW_TEST_SLOWDOWN=30
            mount -t tmpfs tmpfs /var/tmp
            mount -t tmpfs tmpfs /run
            {CGROUPS[cgroups]}
            echo "Linux $(uname -r), cgroups: {cgroups}"
            cd {shlex.quote(str(ROOT))} && {shlex.join(tests)} -o faulthandler_timeout=0 && echo {PASSED}
        """)
        script.flush()
        qemu = [
            *("timeout", str(RUN_S_MAX), "qemu-system-x86_64", "-accel", "tcg", "-cpu", "Nehalem", "-m", "3G"),
            *("-nodefaults", "-display", "none", "-serial", "stdio", "-no-reboot"),
            *("-virtfs", "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap"),
            *("-kernel", f"{kernel}/vmlinuz", "-initrd", f"{kernel}/initramfs"),
            # the end of the script is a panic of the kernel, which ends qemu
            *("-append", f"console=ttyS0 loglevel=0 panic=-1 mitigations=off run={script.name}"),
        ]
        with subprocess.Popen(qemu, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, errors="replace") as guest:
            has_passed = False
            for line in guest.stdout or ():
                print(line, end="", flush=True)
                has_passed |= line.strip() == PASSED
    return has_passed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release", choices=RELEASES, help="run only this release")
    parser.add_argument("--cgroups", choices=CGROUPS, default="v2", help="the cgroups of --release")
    parser.add_argument("-k", dest="rows", default="not old", help="selects tests, as in pytest")
    options = parser.parse_args()
    machines = [(options.release, options.cgroups)] if options.release else MACHINES
    failed = [" ".join(machine) for machine in machines if not passes(*machine, options.rows)]
    sys.exit(f"failed: {', '.join(failed)}" if failed else 0)


if __name__ == "__main__":
    main()
