"""One kernel process, and the cell that it runs."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import zmq
import zmq.asyncio
from jupyter_client.kernelspec import KernelSpec
from jupyter_client.manager import AsyncKernelManager
from jupyter_client.provisioning.local_provisioner import LocalProvisioner

from . import events
from .events import Json

START_SECONDS = 60
# A cell that still runs this long after its first interrupt loses its kernel.
INTERRUPT_SECONDS = 5
POLL_SECONDS = 0.1
# The size of a cell's messages, including about 600 bytes of headers for each.
MAX_OUTPUT_BYTES = 64 << 20
# Past the limit, only messages as small as a status are parsed.
STATUS_BYTES = 2048
RESTARTED = "ContextRestarting"


class KernelLost(Exception):
    """The kernel has ended, or must be ended. The message says why."""


@dataclass
class Cell:
    code: str
    emit: Callable[[Json], None]
    abandoned: bool = False
    output_bytes: int = 0
    error: Json | None = None
    # A kernel ends a cell with a reply and a status, which arrive on different sockets.
    awaited: set[str] = field(default_factory=lambda: {"reply", "idle"})
    finished: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def flooded(self) -> bool:
        return self.output_bytes > MAX_OUTPUT_BYTES

    def abandon(self) -> None:
        self.abandoned = True

    def receive(self, frames: list[bytes]) -> None:
        size = sum(map(len, frames))
        self.output_bytes += size
        if self.flooded and size > STATUS_BYTES:
            if b'"execute_reply"' in frames[0]:
                self._arrived("reply")
            return
        header, content = json.loads(frames[0]), json.loads(frames[3].decode(errors="replace"))
        event = events.translate(header, content)
        if event and event["type"] == "error":
            self.error = self.error or event
        elif event and not self.flooded:
            self.emit(event)
        if header["msg_type"] == "execute_reply":
            self._arrived("reply")
        elif content.get("execution_state") == "idle":
            self._arrived("idle")

    def _arrived(self, message: str) -> None:
        self.awaited.discard(message)
        if not self.awaited:
            self.finished.set()


def _oom_kills() -> int:
    with suppress(OSError, KeyError, ValueError):
        return int(dict(line.split() for line in Path("/proc/vmstat").read_text().splitlines())["oom_kill"])
    return 0


class Kernel:
    def __init__(self, argv: list[str]) -> None:
        # A cell may have removed /tmp, so the temporary directory is chosen again.
        tempfile.tempdir = None
        self._directory = tempfile.mkdtemp(prefix="kernel-")
        # The sockets drop no message, so they are read at all times.
        sockets = zmq.asyncio.Context.instance()
        sockets.setsockopt(zmq.RCVHWM, 0)
        sockets.setsockopt(zmq.RECONNECT_IVL, 10)
        self._manager = AsyncKernelManager(
            context=sockets,
            transport="ipc",
            ip=f"{self._directory}/socket",
            connection_file=f"{self._directory}/connection.json",
        )
        self._manager._kernel_spec = KernelSpec(argv=argv)
        self._process: subprocess.Popen[bytes] | None = None
        self._readers: list[asyncio.Task[None]] = []
        self._publishes = asyncio.Event()
        self._running: tuple[bytes, Cell] | None = None
        self._stopped = False
        self._oom_kills = _oom_kills()

    async def start(self, cwd: str, variables: dict[str, str]) -> None:
        await self._manager.start_kernel(cwd=cwd, env={**os.environ, **variables}, stdout=subprocess.DEVNULL)
        assert isinstance(self._manager.provisioner, LocalProvisioner)
        self._process = self._manager.provisioner.process
        with suppress(OSError):
            # A lack of memory then ends the kernel, and not this server.
            Path(f"/proc/{self._manager.provisioner.pid}/oom_score_adj").write_text("1000")
        self._shell, iopub = self._manager.connect_shell(), self._manager.connect_iopub()
        self._readers = [asyncio.create_task(self._read(socket)) for socket in (self._shell, iopub)]
        deadline = time.monotonic() + START_SECONDS
        # Output is lost until the subscription has reached the kernel.
        while not await self._wait(self._publishes):
            if time.monotonic() > deadline:
                raise KernelLost(f"the kernel did not start within {START_SECONDS} s")
            await self._send(self._manager.session.msg("kernel_info_request"))

    async def _send(self, message: Json) -> None:
        # Session.send bypasses the event loop, and so can swallow the signal that a reply has arrived.
        assert isinstance(self._shell, zmq.asyncio.Socket)
        await self._shell.send_multipart(self._manager.session.serialize(message))

    async def _read(self, socket: zmq.Socket[bytes]) -> None:
        assert isinstance(socket, zmq.asyncio.Socket)
        is_iopub = socket.type == zmq.SUB
        with socket:
            while True:
                # After the delimiter and the signature come the header, parent header, metadata and content.
                frames = await socket.recv_multipart()
                frames = frames[frames.index(b"<IDS|MSG>") + 2 :]
                if is_iopub and b"kernel_info_request" in frames[1]:
                    self._publishes.set()
                if self._running and self._running[0] in frames[1]:
                    self._running[1].receive(frames)
                del frames
                # A socket that always has a message would otherwise starve the other tasks.
                await asyncio.sleep(0)

    async def _wait(self, event: asyncio.Event) -> bool:
        with suppress(asyncio.TimeoutError):
            return await asyncio.wait_for(event.wait(), POLL_SECONDS)
        self.check()
        return False

    def check(self) -> None:
        """Raises KernelLost if the process has ended."""
        if self._stopped:
            raise KernelLost("the context was restarted or removed")
        code = self._process.poll() if self._process else None
        if code == -signal.SIGKILL and self._ran_out_of_memory():
            raise KernelLost("the kernel was killed because the sandbox ran out of memory")
        if code is not None:
            how = f"exited with code {code}" if code >= 0 else f"was killed by signal {-code}"
            raise KernelLost(f"the kernel {how}")

    def _ran_out_of_memory(self) -> bool:
        return _oom_kills() > self._oom_kills

    async def run(self, cell: Cell, silent: bool = False) -> None:
        """Runs a cell to its end, and interrupts it if it floods or is abandoned."""
        self.check()
        self._oom_kills = _oom_kills()
        content = {"code": cell.code, "silent": silent, "allow_stdin": False, "stop_on_error": False}
        request = self._manager.session.msg("execute_request", content)
        self._running = (request["msg_id"].encode() + b'"', cell)
        await self._send(request)
        interrupts: list[float] = []
        try:
            while not await self._wait(cell.finished):
                now = time.monotonic()
                if interrupts and now > interrupts[0] + INTERRUPT_SECONDS:
                    raise KernelLost(f"a cell ignored interrupts for {INTERRUPT_SECONDS} s")
                # A kernel ignores an interrupt that comes before the cell has started.
                if (cell.abandoned or cell.flooded) and (not interrupts or now > interrupts[-1] + 1):
                    interrupts.append(now)
                    await self._manager.interrupt_kernel()
        finally:
            self._running = None
        # The kernels of Bash and Node.js report the exit status of the interpreter that they wrap.
        if cell.error and cell.error["value"] in ("137", "-9") and self._ran_out_of_memory():
            cell.error["value"] = "a process was killed because the sandbox ran out of memory"
        elif cell.error and cell.error["name"] == RESTARTED:
            status = cell.error["value"]
            hint = ", as Node.js does when its heap is out of memory" if status == "-6" else ""
            cell.error["value"] = f"the interpreter exited with status {status}{hint}"
        if cell.error and cell.error["name"] == RESTARTED:
            raise KernelLost(cell.error["value"])

    async def stop(self) -> None:
        if self._stopped:
            return
        self._stopped = True
        for reader in self._readers:
            reader.cancel()
        if self._manager.has_kernel:
            await self._manager.shutdown_kernel(now=True)
        shutil.rmtree(self._directory, ignore_errors=True)
