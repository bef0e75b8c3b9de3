"""Contexts. Each runs one cell at a time, and replaces its kernel when that has ended."""

import asyncio
import uuid
from datetime import datetime, timezone

from . import events, variables
from .events import Json
from .kernel import MAX_OUTPUT_BYTES, RESTARTED, Cell, Kernel, KernelLost
from .languages import LANGUAGES

DEFAULT_CWD = "/home/user"
ASSIGN_SECONDS = 30
STATE_IS_LOST = "the context has lost its state, and the next cell starts a new kernel"


class Context:
    def __init__(self, language: str, cwd: str) -> None:
        self.id, self.language, self.cwd = str(uuid.uuid4()), language, cwd
        self.cells = 0
        self._turn = asyncio.Lock()
        self._kernel: Kernel | None = None
        self._removed = False
        self._executions = 0
        self._sandbox: dict[str, str] = {}
        # What this server has set in the kernel. Only changes are sent, so a cell's own assignments last.
        self._variables: dict[str, str] = {}
        # Why the state was lost, if no client has been told.
        self._unreported: str | None = None

    def describe(self) -> Json:
        return {"id": self.id, "language": self.language, "cwd": self.cwd}

    async def start(self, setup: str = "") -> None:
        async with self._turn:
            kernel = await self._started()
            if setup:
                await kernel.run(Cell(setup, lambda _: None), silent=True)

    async def stop(self, remove: bool = False) -> None:
        self._removed |= remove
        kernel, self._kernel = self._kernel, None
        if kernel:
            await kernel.stop()

    async def _started(self) -> Kernel:
        self._sandbox = await variables.of_sandbox() or self._sandbox
        if self._kernel:
            try:
                self._kernel.check()
                return self._kernel
            except KernelLost as lost:
                self._unreported = str(lost)
                await self.stop()
        if self._removed:
            raise KernelLost("the context was removed")
        kernel = Kernel(LANGUAGES[self.language].kernel)
        try:
            await kernel.start(self.cwd, self._sandbox)
            if self._removed:
                raise KernelLost("the context was removed")
        except (KernelLost, OSError) as error:
            await kernel.stop()
            raise KernelLost(f"cannot start {self.language}: {error}") from error
        self._kernel, self._variables, self._executions = kernel, self._sandbox, 0
        return kernel

    async def run(self, cell: Cell, cell_variables: dict[str, str]) -> None:
        """Emits all events of a cell. An error comes last."""
        async with self._turn:
            lost = ""
            try:
                await self._run(cell, cell_variables)
            except KernelLost as error:
                lost = f"{error}; {STATE_IS_LOST}"
                cell.error = events.error(RESTARTED, lost)
                self._unreported = str(error) if cell.abandoned else None
                await self.stop()
            if cell.flooded:
                flooded = f"the cell was interrupted because its output exceeded {MAX_OUTPUT_BYTES >> 20} MiB"
                cell.error = events.error("OutputLimitExceeded", f"{flooded}; {lost or 'write to a file'}")
            if cell.error:
                cell.emit(cell.error)

    async def _run(self, cell: Cell, cell_variables: dict[str, str]) -> None:
        kernel = await self._started()
        await self._assign(kernel, self._sandbox | cell_variables)
        if cell.abandoned:
            return
        if self._unreported:
            text = f"The context has lost its state: {self._unreported}.\n"
            cell.emit({"type": "stderr", "text": text, "timestamp": datetime.now(timezone.utc).isoformat()})
            self._unreported = None
        self._executions += 1
        cell.emit({"type": "number_of_executions", "execution_count": self._executions})
        await kernel.run(cell)

    async def _assign(self, kernel: Kernel, wanted: dict[str, str]) -> None:
        changed = {name for name, _ in wanted.items() ^ self._variables.items()}
        if changed:
            language = LANGUAGES[self.language]
            code = "\n".join(language.assign(name, wanted.get(name)) for name in changed)
            # A clone has another id than the sandbox whose memory it continues from.
            if "SANDKEEPER_SANDBOX_ID" in changed:
                code += f"\n{language.seed}"
            assignment = Cell(code, lambda _: None)
            # A kernel that is stuck in a background task is ended like a cell that ignores interrupts.
            timer = asyncio.get_running_loop().call_later(ASSIGN_SECONDS, assignment.abandon)
            try:
                await kernel.run(assignment, silent=True)
            finally:
                timer.cancel()
            self._variables = wanted


class Contexts:
    def __init__(self) -> None:
        self.all: dict[str, Context] = {}
        self._defaults: dict[str, Context] = {}

    def add(self, language: str, cwd: str) -> Context:
        context = Context(language, cwd)
        self.all[context.id] = context
        return context

    def default(self, language: str) -> Context:
        if language not in self._defaults or self._defaults[language].id not in self.all:
            self._defaults[language] = self.add(language, DEFAULT_CWD)
        return self._defaults[language]

    async def remove(self, context: Context) -> None:
        self.all.pop(context.id, None)
        await context.stop(remove=True)
