"""Runs workloads beside a series of faults, and collects the errors of all of them.

`gateway::faults` injects the faults. It reads lines from a socket: `WAY TARGET SECONDS` asks for a fault,
and is confirmed once the cluster is healthy again. A line that begins with `#` is printed.
"""

import os
import socket
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count, cycle

# A stream must carry data again this many seconds after the cluster is healthy.
RESUME_SECONDS = 30
# The time for the first and the last operation. It exceeds the two minutes for which a task waits.
OPERATION_SECONDS = 150
# A workload stops after this many errors.
MAX_ERRORS = 20


@dataclass
class Fault:
    way: str
    # Nodes (n0) or agents (a0), separated by commas.
    target: str
    seconds: float
    began: float = 0

    def __str__(self) -> str:
        return f"{self.way} {self.target} {self.seconds}"


def schedule(length: int) -> Iterator[Fault]:
    """That many faults, and a loss of quorum in the middle. Any 15 in a row hit each agent in each way."""
    # A client moves to the next node when its own fails, so this order follows it.
    nodes = cycle(["n0", "n1", "n2"])
    for index in range(length):
        if index == length // 2:
            yield Fault("kill", f"{next(nodes)},{next(nodes)}", 20)
        target = [None, "a0", "a2", "a1", None][index % 5] or next(nodes)
        # Every third cut is long enough for both ends to give up their connections.
        seconds = 6 if index % 9 == 5 else [0.1, 0.3, 0.6, 1][index % 4]
        yield Fault(["kill", "stop", "cut"][index % 3], target, seconds)


@dataclass
class Workload:
    """Repeats an operation. The operation of a stream lasts until `stopping` is set."""

    operation: Callable[["Workload"], None]
    agents: set[str]
    is_stream: bool = False
    number: int = 0
    advanced: float = 0
    stalled: bool = False
    spans: list[tuple[float, float]] = field(default_factory=list)
    stopping: threading.Event = field(default_factory=threading.Event)

    @property
    def name(self) -> str:
        return self.operation.__name__

    def advance(self) -> None:
        self.advanced, self.stalled = time.monotonic(), False

    @contextmanager
    def in_flight(self) -> Iterator[None]:
        """The faults that begin in this block count as survived, unless it fails."""
        began = time.monotonic()
        yield
        self.spans.append((began, time.monotonic()))

    def survived(self, fault: Fault) -> bool:
        return any(began < fault.began < ended for began, ended in self.spans)


class Run:
    def __init__(self, workloads: list[Workload]) -> None:
        self.workloads = workloads
        self.faults: list[Fault] = []
        self.errors: list[str] = []
        self._began = time.monotonic()
        self._injector = socket.create_connection(("127.0.0.1", int(os.environ["INJECTOR_PORT"])))

    def run(self, faults: Iterator[Fault]) -> None:
        threads = [threading.Thread(target=self._repeat, args=[work], daemon=True) for work in self.workloads]
        for thread in threads:
            thread.start()
        self._wait_for_progress(self.workloads, self._began, OPERATION_SECONDS)
        assert not self.errors, "the workloads fail without faults"
        for fault in faults:
            self._inject(fault)
        for work in self.workloads:
            work.stopping.set()
        deadline = time.monotonic() + OPERATION_SECONDS
        for work, thread in zip(self.workloads, threads, strict=True):
            thread.join(deadline - time.monotonic())
            if thread.is_alive():
                self._fail(work, "did not finish")
            self._check_coverage(work)

    def _inject(self, fault: Fault) -> None:
        fault.began = time.monotonic()
        self.faults.append(fault)
        self._log(f"fault {len(self.faults)}: {fault}")
        self._injector.sendall(f"{fault}\n".encode())
        assert self._injector.recv(1), "the injector has ended"
        streams = [work for work in self.workloads if work.is_stream]
        self._wait_for_progress(streams, time.monotonic(), RESUME_SECONDS)

    def _repeat(self, work: Workload) -> None:
        failures = count(1)
        while not work.stopping.is_set():
            work.number += 1
            began = time.monotonic() - self._began
            try:
                work.operation(work)
            except Exception as error:
                source = work.operation.__code__.co_filename
                frames = [at for at in traceback.extract_tb(error.__traceback__) if at.filename == source]
                self._fail(work, f"began at {began:.1f} s, line {frames[-1].lineno}: {repr(error)[:1000]}")
                if next(failures) == MAX_ERRORS:
                    work.stalled = True
                    return
                work.stopping.wait(1)
            work.advance()

    def _wait_for_progress(self, workloads: list[Workload], since: float, seconds: float) -> None:
        for work in workloads:
            while work.advanced < since and not work.stalled:
                if time.monotonic() > since + seconds:
                    work.stalled = True
                    self._fail(work, f"made no progress for {seconds} s in a healthy cluster")
                time.sleep(0.02)

    def _check_coverage(self, work: Workload) -> None:
        """A stream must span every fault, and other work half of those of the nodes and of its agents."""
        of_nodes = [fault for fault in self.faults if fault.target.startswith("n")]
        of_agents = [fault for fault in self.faults if fault.target in work.agents]
        for kind, faults in [("control nodes", of_nodes), ("its agents", of_agents)]:
            survived = sum(map(work.survived, faults))
            text = f"{len(work.spans)} operations survived {survived} of {len(faults)} faults of {kind}"
            if survived < len(faults) * (1 if work.is_stream else 0.5):
                self._fail(work, text)
            else:
                self._log(f"{work.name}: {text}")

    def _fail(self, work: Workload, text: str) -> None:
        last = f"after fault {len(self.faults)} ({self.faults[-1]})" if self.faults else "before the faults"
        self.errors.append(self._log(f"ERROR in {work.name} {last}: {text}"))

    def _log(self, text: str) -> str:
        # The logs of the cluster's processes have the time of day in UTC.
        clock = time.strftime("%H:%M:%S", time.gmtime())
        line = f"{clock} {time.monotonic() - self._began:6.1f} s  {' '.join(text.splitlines())}"
        self._injector.sendall(f"#{line}\n".encode())
        return line
