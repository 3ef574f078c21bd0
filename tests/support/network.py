"""Virtual hosts: one network namespace per process, on a bridge, so that links can be cut at run time.

All of them are inside a separate network namespace, which this process must enter first (`enter_own_network`). So the
machine's own network never changes, and nothing is left when the process ends. Needs root and iproute2.
"""

import os
import shutil
import subprocess
import sys

BRIDGE = "tiflow0"
SUBNET = "10.77.0"
OUTSIDE = f"{SUBNET}.254"  #: address of the test process
_ENTERED = "TIFLOW_TEST_OWN_NETWORK"


def enter_own_network() -> None:
    """Restart this program in its own network and mount namespaces."""
    if os.environ.get(_ENTERED):
        return
    if os.getuid() != 0:
        raise SystemExit("network namespaces need root")
    os.environ[_ENTERED] = "1"
    module = sys.modules["__main__"].__spec__
    program = ["-m", module.name.removesuffix(".__main__")] if module else sys.argv[:1]
    os.execvp("unshare", ["unshare", "--net", "--mount", "--", sys.executable, *program, *sys.argv[1:]])


class Network:
    """Named hosts. A cut is one-way and drops packets without an error for the sender."""

    def __init__(self, names: list[str]) -> None:
        assert os.environ.get(_ENTERED), "call enter_own_network first"
        self.addresses = {name: f"{SUBNET}.{number + 1}" for number, name in enumerate(names)}
        self._cut: set[tuple[str, str]] = set()
        self._undo: list[str] = []
        os.makedirs("/run/netns", exist_ok=True)
        _run("mount -t tmpfs tmpfs /run/netns")
        _run("ip link set lo up")
        _run(f"ip link add {BRIDGE} type bridge")
        _run(f"ip addr add {OUTSIDE}/24 dev {BRIDGE}")
        _run(f"ip link set {BRIDGE} up")
        self._hosts = len(names)
        for name, address in self.addresses.items():
            self._add(name, address)

    def _add(self, name: str, address: str) -> None:
        _run(f"ip netns add {name}")
        _run(f"ip link add v-{name} type veth peer name eth0 netns {name}")
        _run(f"ip link set v-{name} master {BRIDGE} up")
        _run(f"ip -n {name} addr add {address}/24 dev eth0")
        _run(f"ip -n {name} link set eth0 up")
        _run(f"ip -n {name} link set lo up")

    def unplug(self, name: str) -> None:
        """Remove a host from the network for good. Its connections stay open for the other side."""
        _run(f"ip link del v-{name}")
        _run(f"ip netns del {name}")

    def replace(self, name: str) -> None:
        """Give the name of an unplugged host to a new host with another address."""
        self._hosts += 1
        self.addresses[name] = f"{SUBNET}.{self._hosts}"
        self._add(name, self.addresses[name])

    def on(self, name: str) -> list[str]:
        """Return the command prefix that runs a command on the host."""
        return ["ip", "netns", "exec", name]

    def cut(self, source: str, target: str) -> None:
        """Drop all packets from `source` to `target`."""
        if (source, target) not in self._cut:
            self._cut.add((source, target))
            _run(f"ip -n {source} route add blackhole {self.addresses[target]}/32")

    def isolate(self, name: str, others: list[str]) -> None:
        """Drop all packets between `name` and `others` in both directions."""
        for other in others:
            if other != name:
                self.cut(name, other)
                self.cut(other, name)

    def lose(self, name: str, share: float) -> None:
        """Drop a random share (0 to 1) of the packets to `name`. Needs iptables."""
        rule = f"INPUT -i eth0 -m statistic --mode random --probability {share} -j DROP"
        _run(f"ip netns exec {name} iptables -w -A {rule}")
        self._undo.append(f"ip netns exec {name} iptables -w -D {rule}")

    def slow(self, name: str) -> None:
        """Limit what `name` sends to 1 Mbit/s. Packets are queued for up to 0.3 s, then dropped."""
        _run(f"tc -n {name} qdisc add dev eth0 root tbf rate 1mbit burst 8kb latency 300ms")
        self._undo.append(f"tc -n {name} qdisc del dev eth0 root")

    def heal(self) -> None:
        for command in self._undo:
            _run(command)
        self._undo.clear()
        for source, target in self._cut:
            _run(f"ip -n {source} route del blackhole {self.addresses[target]}/32")
        self._cut.clear()


def can_lose() -> bool:
    return shutil.which("iptables") is not None


def _run(command: str) -> None:
    done = subprocess.run(command.split(), check=False, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"{command}: {done.stderr.strip()}")
