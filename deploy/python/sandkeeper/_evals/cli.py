"""Runs the wheel's program, which finds the cluster, retries requests and resumes streams."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from typing import IO

from .._executable import executable

OUTPUT_LIMIT = 64 << 20
# Long enough for an election, or for a busy cluster.
DEADLINE = "--deadline=2m"

# The program reads variables with these names itself.
_OWN_VARIABLE = re.compile(
    r"SANDKEEPER_.*|HOME|PATH|LD_(PRELOAD|LIBRARY_PATH|AUDIT|DEBUG)|SSL_CERT_(FILE|DIR)"
    r"|XDG_[A-Z]+_(HOME|DIRS?)|RUST_(LOG|BACKTRACE)|REGISTRY_AUTH_FILE|DOCKER_CONFIG"
    r"|(LOCAL)?APPDATA|USERPROFILE|SYSTEMROOT|TE?MP",
    re.IGNORECASE if sys.platform == "win32" else 0,
)

# The framework decides what Ctrl-C cancels, so the program gets its own session, or its own group on Windows.
if sys.platform == "win32":
    _CREATION_FLAGS = subprocess.CREATE_NEW_PROCESS_GROUP
    _INTERRUPT = signal.CTRL_BREAK_EVENT
else:
    _CREATION_FLAGS = 0
    _INTERRUPT = signal.SIGINT

_program = cache(executable)


class SandkeeperError(RuntimeError):
    """The cluster refused or failed an operation."""


class Refused(SandkeeperError):
    """The cluster has rejected a create, so no sandbox exists."""


class Unplaceable(Refused):
    """No agent could run the sandbox, even when empty."""


class NotStarted(SandkeeperError):
    """The sandbox exists, but has not come to run."""


# The program ends a refusal with its status code, and with its reason code if it has one.
_CODES = re.compile(r"\((?:[A-Z_]+, )?([A-Z_]+)\)$", re.MULTILINE)


@dataclass(frozen=True)
class Result:
    code: int
    stdout: bytes
    stderr: bytes
    timed_out: bool = False

    @property
    def output(self) -> str:
        return self.stdout.decode(errors="replace")

    @property
    def errors(self) -> str:
        return self.stderr.decode(errors="replace")

    def check(self, action: str, error: type[SandkeeperError] = SandkeeperError) -> str:
        """Return the output, or raise an error that names the action."""
        if self.code != 0:
            reason = "timed out" if self.timed_out else f"exit code {self.code}"
            raise error(f"cannot {action} ({reason}): {self.errors[-8192:].strip()}")
        return self.output

    def check_create(self, action: str) -> None:
        """Like `check`, but tell why the cluster has rejected a create."""
        try:
            self.check(action)
        except SandkeeperError as error:
            if codes := _CODES.search(self.errors):
                raise (Unplaceable if codes[1] == "NO_CAPACITY" else Refused)(str(error)) from None
            raise


@dataclass
class Variables:
    """Flags that name variables, and an environment with their values. Anybody can read a command line."""

    flags: list[str] = field(default_factory=list)
    values: dict[str, str] = field(default_factory=dict)

    def add_env(self, variables: object) -> None:
        """Add variables of a sandbox or a command, from a mapping or from a list of `KEY=VALUE`."""
        for key, value in _pairs(variables):
            source = f"EVAL_VALUE_{len(self.values)}"
            self.flags.append(f"--env-from={key}={source}")
            self.values[source] = value

    def add_inherited(self, flag: str, variables: object) -> None:
        """Add variables for a flag that takes the value of the program's variable with the same name."""
        for key, value in _pairs(variables):
            if _OWN_VARIABLE.fullmatch(key):
                self.flags.append(f"--{flag}={key}={value}")
            else:
                self.flags.append(f"--{flag}={key}")
                self.values[key] = value


def _pairs(variables: object) -> list[tuple[str, str]]:
    if isinstance(variables, Mapping):
        return [(key, str(value)) for key, value in variables.items() if value is not None]
    entries = variables if isinstance(variables, list) else [variables]
    pairs = [str(entry).partition("=") for entry in entries if entry]
    return [
        (key, value if sign else os.environ[key]) for key, sign, value in pairs if sign or key in os.environ
    ]


async def run(
    *arguments: str,
    env: Mapping[str, str] | None = None,
    stdin: bytes | IO[bytes] = b"",
    stdout: int | IO[bytes] = subprocess.PIPE,
    stderr: int = subprocess.PIPE,
    limit: int = OUTPUT_LIMIT,
    cleans_up: bool = False,
) -> Result:
    """Run the program, and keep the last `limit` bytes of each output stream.

    A cancellation kills the program, or interrupts one that `cleans_up`.
    """
    process = await asyncio.create_subprocess_exec(
        _program(),
        *arguments,
        env={**os.environ, **(env or {})},
        stdin=subprocess.PIPE if isinstance(stdin, bytes) else stdin,
        stdout=stdout,
        stderr=stderr,
        start_new_session=True,
        creationflags=_CREATION_FLAGS,
    )
    try:
        if process.stdin and isinstance(stdin, bytes):
            process.stdin.write(stdin)
            process.stdin.close()
        outputs = await asyncio.gather(_tail(process.stdout, limit), _tail(process.stderr, limit))
        return Result(await process.wait(), *outputs)
    except BaseException:
        _stop(process, cleans_up)
        with suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), 10)
        raise


def _stop(process: asyncio.subprocess.Process, cleans_up: bool) -> None:
    if cleans_up:
        # On Windows, this fails without a console.
        with suppress(OSError):
            return process.send_signal(_INTERRUPT)
    with suppress(ProcessLookupError):
        process.kill()


def run_blocking(*arguments: str, deadline: str = DEADLINE) -> Result:
    """Make one request without the event loop."""
    command = [str(_program()), deadline, *arguments]
    ended = subprocess.run(
        command, capture_output=True, start_new_session=True, creationflags=_CREATION_FLAGS
    )
    return Result(ended.returncode, ended.stdout, ended.stderr)


def flags(values: Mapping[str, object]) -> list[str]:
    """Write values as flags. A list or a dictionary repeats its flag, and an empty value omits it."""
    words = []
    for name, value in values.items():
        if isinstance(value, dict):
            value = [f"{key}={item}" for key, item in value.items() if item is not None]
        for item in filter(None, value if isinstance(value, list) else [value]):
            words.append(f"--{name}" if item is True else f"--{name}={item}")
    return words


async def _tail(stream: asyncio.StreamReader | None, limit: int) -> bytes:
    kept = bytearray()
    while stream and (chunk := await stream.read(1 << 20)):
        kept += chunk
        del kept[:-limit]
    return bytes(kept)
