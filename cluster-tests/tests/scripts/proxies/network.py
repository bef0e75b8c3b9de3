"""Machines as network namespaces, connected only by the router."""

import fcntl
import multiprocessing
import os
import struct
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from router import Conditions, Limit, Router

# The machine on which this program runs.
CLIENT = "client"

# From linux/if_tun.h.
_TUNSETIFF = 0x400454CA
_TUNSETOFFLOAD = 0x400454D0
_IFF_TUN = 0x0001
_IFF_NO_PI = 0x1000
_IFF_VNET_HDR = 0x4000
_TUN_F_CSUM = 0x01
_TUN_F_TSO4 = 0x02


class Network:
    def __init__(self, machines: Iterable[str]) -> None:
        self.addresses = {name: f"10.0.0.{n}" for n, name in enumerate([*machines, CLIENT], start=1)}
        devices = {address: self._add_machine(name) for name, address in self.addresses.items()}
        self._control, control = multiprocessing.Pipe()
        fork = multiprocessing.get_context("fork")
        fork.Process(target=Router(devices).serve, args=(control,), daemon=True).start()

    @staticmethod
    def on(machine: str) -> list[str]:
        """The prefix that runs a command on a machine. `ip netns exec` would hide the cgroups."""
        return ["nsenter", f"--net=/run/netns/{machine}"]

    def block(self, machine: str, destinations: Iterable[str]) -> None:
        for destination in destinations:
            _ip(f"-n {machine} route add unreachable {self.addresses[destination]}")

    @contextmanager
    def shaped(
        self,
        rtt_ms: float,
        between: Iterable[str],
        and_: Iterable[str] | None = None,
        limits: dict[str, Limit] | None = None,
    ) -> Iterator[None]:
        """Adds a round-trip time between two groups of machines. The second defaults to all machines."""
        others = list(self.addresses if and_ is None else and_)
        pairs = [frozenset((self.addresses[a], self.addresses[b])) for a in between for b in others]
        by_address = {self.addresses[name]: limit for name, limit in (limits or {}).items()}
        self._apply(Conditions(dict.fromkeys(pairs, rtt_ms), by_address))
        try:
            yield
        finally:
            self._apply(Conditions())

    def _apply(self, conditions: Conditions) -> None:
        self._control.send(conditions)
        self._control.recv()

    def _add_machine(self, name: str) -> int:
        """Creates a namespace with one TUN device, and returns the device's descriptor."""
        device = os.open("/dev/net/tun", os.O_RDWR)
        request = struct.pack("16sH22x", b"wire", _IFF_TUN | _IFF_NO_PI | _IFF_VNET_HDR)
        fcntl.ioctl(device, _TUNSETIFF, request)
        fcntl.ioctl(device, _TUNSETOFFLOAD, _TUN_F_CSUM | _TUN_F_TSO4)
        if name == CLIENT:
            _ip(f"netns attach {name} {os.getpid()}")
        else:
            _ip(f"netns add {name}")
            _ip(f"link set wire netns {name}")
        _ip(f"-n {name} link set lo up")
        _ip(f"-n {name} link set wire txqueuelen 8192 up")
        _ip(f"-n {name} address add {self.addresses[name]}/32 dev wire")
        # Results must depend neither on the host's congestion control nor on earlier connections.
        _ip(f"-n {name} route add 10.0.0.0/24 dev wire congctl cubic")
        subprocess.run([*self.on(name), "sysctl", "-q", "net.ipv4.tcp_no_metrics_save=1"], check=True)
        return device


def _ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], check=True)
