"""Forwards IPv4 packets between TUN devices, with delays, rate limits and tail-drop queues.

`tc netem` would do the same, but many kernels for virtual machines lack it.
"""

import os
import sched
import select
import socket
import time
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path

# The devices use segmentation offload, which keeps the packet rate low enough for Python.
# A virtio header therefore precedes the IP header.
_IP = 10
_MAX_FRAME = _IP + 65535

_SESSION_PRIORITY = Path("/proc/self/autogroup")


@dataclass(frozen=True)
class Limit:
    """The capacity of a machine's link, in each direction."""

    mbit: float
    queue_ms: float


@dataclass(frozen=True)
class Conditions:
    """The state of the network, by IP address."""

    rtt_ms: dict[frozenset[str], float] = field(default_factory=dict)
    limits: dict[str, Limit] = field(default_factory=dict)


class Router:
    """A packet crosses its sender's uplink, the distance, and its receiver's downlink."""

    def __init__(self, devices: dict[str, int]) -> None:
        self._devices = devices
        self._conditions = Conditions()
        self._timers = sched.scheduler(time.monotonic, lambda _: None)
        self._uplink_free_at: dict[str, float] = {}
        self._downlink_free_at: dict[str, float] = {}

    def serve(self, control: Connection) -> None:
        """Runs until the process ends. Applies and acknowledges the `Conditions` sent on `control`."""
        os.setsid()  # The cleanup after Ctrl-C needs the network.
        # Waiting for a CPU would add to the delays. Linux may divide the CPUs between sessions first.
        os.nice(-10)
        if _SESSION_PRIORITY.exists():
            _SESSION_PRIORITY.write_text("-20")
        senders = {device: address for address, device in self._devices.items()}
        while True:
            timeout = self._timers.run(blocking=False)
            readable, _, _ = select.select([control.fileno(), *senders], [], [], timeout)
            for descriptor in readable:
                if descriptor in senders:
                    self._depart(senders[descriptor], os.read(descriptor, _MAX_FRAME))
                else:
                    self._conditions = control.recv()
                    control.send(None)

    def _depart(self, sender: str, frame: bytes) -> None:
        receiver = socket.inet_ntoa(frame[_IP + 16 : _IP + 20])
        if frame[_IP] >> 4 != 4 or receiver not in self._devices:
            return
        sent = self._transmit(self._uplink_free_at, sender, frame)
        if sent is not None:
            one_way = self._conditions.rtt_ms.get(frozenset((sender, receiver)), 0) / 2000
            self._timers.enterabs(sent + one_way, 0, self._arrive, (receiver, frame))

    def _arrive(self, receiver: str, frame: bytes) -> None:
        received = self._transmit(self._downlink_free_at, receiver, frame)
        if received is not None:
            self._timers.enterabs(received, 0, os.write, (self._devices[receiver], frame))

    def _transmit(self, free_at: dict[str, float], address: str, frame: bytes) -> float | None:
        """Returns when the frame will have left the link, or None if the link's queue is full."""
        now = time.monotonic()
        limit = self._conditions.limits.get(address)
        if limit is None:
            return now
        start = max(now, free_at.get(address, now))
        if start - now > limit.queue_ms / 1000:
            return None
        free_at[address] = start + len(frame) * 8 / (limit.mbit * 1e6)
        return free_at[address]
