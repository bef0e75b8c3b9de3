"""A sandbox that lives as long as this process needs it.

It has a short TTL, which a thread renews. If the process dies, the cluster terminates the sandbox.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import re
import shlex
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Coroutine, Sequence
from pathlib import Path, PurePosixPath
from typing import IO, Any

from . import cli
from .cli import Result, SandkeeperError

# The flags of `sandkeeper create`, by name.
Spec = dict[str, Any]

LABEL = "eval"
# The last output of `exec --usage` if the command ran.
_EXIT_RECORD = re.compile(rb'\{"exit_code":\d+,"usage":\{[^{}]*\}[^{}]*\}\n\Z')
_EXIT_RECORD_SIZE = 4096
# The API accepts fewer bytes of arguments than Linux does. A command line has at most 32,767 characters on
# Windows, and quoting can double them.
_LARGE_COMMAND = 12 << 10 if sys.platform == "win32" else 512 << 10
_START_DEADLINE = "--deadline=25h"
_COPY_DEADLINE = "--deadline=1h"
# A request that takes more seconds than this has waited for the cluster.
_STALL = 1

_logger = logging.getLogger(__name__)
_reported: set[str] = set()


def slug(text: str) -> str:
    """Turn any text into the start of a sandbox's or an image's name."""
    return re.sub("[^a-z0-9]+", "-", text.lower())[:40].strip("-") or "task"


class Sandbox:
    """Whoever calls `start` must call `terminate` or `keep`, also if the start fails. It may try again."""

    def __init__(self, framework: str, task: str) -> None:
        self.framework = framework
        self.name = f"{slug(task)}-{uuid.uuid4().hex[:12]}"
        self._released = threading.Event()
        self._updating = threading.Lock()
        self._renewer: threading.Thread | None = None
        # The supervisor limits the number of commands.
        self._commands: set[asyncio.Task[Result]] = set()

    async def start(self, spec: Spec) -> None:
        """Create the sandbox, and wait until it runs. It waits for capacity, unless it can never fit."""
        ttl = _ttl()
        own = {"label": {LABEL: self.framework}, "ttl": f"{ttl}s", "wait-for-capacity": True}
        overrides = _overrides()
        if isinstance(overrides.get("env"), dict):
            overrides["env"] = {**spec.get("env", {}), **overrides["env"]}
        spec = {"capacity-timeout": "24h", **spec, **overrides, **own}
        # The TTL also runs while the sandbox waits.
        if not self._renewer:
            self._renewer = threading.Thread(target=self._renew, args=(ttl,), daemon=True)
            self._renewer.start()
        size = ", ".join(f"{key} {spec[key]}" for key in ("cpu", "memory", "gpus") if spec.get(key))
        action = f"start {self.name} with {size or 'no limits'}"
        if "template" in spec:
            variables = cli.Variables()
            variables.add_env(spec.pop("env", None))
            variables.add_inherited("secret-env", spec.pop("secret-env", None))
            flags = [_START_DEADLINE, "--require-fit", *cli.flags(spec), *variables.flags]
            started = await cli.run("create", self.name, *flags, env=variables.values)
            started.check_create(action)
        else:
            # A batch cannot use a template, but only a file can give `args` to the image's entrypoint.
            file = json.dumps({"allow-setuid": True, "start-timeout": "1h", **spec, "name": self.name})
            created = await cli.run("create", "--batch=-", "--require-fit", cli.DEADLINE, stdin=file.encode())
            created.check_create(action)
            (await cli.run("wait", self.name, _START_DEADLINE)).check(f"start {self.name}", cli.NotStarted)

    async def warn_of_caps(self, without_cpu: Sequence[str], without_memory: Sequence[str]) -> None:
        """Warn if the sandbox limits services that Docker would not, because that can fail a trial."""
        limits = (("cpu", "cpu_millis", without_cpu), ("memory", "memory_bytes", without_memory))
        unlimited = [(key, field, names) for key, field, names in limits if names and key not in _overrides()]
        if not unlimited:
            return
        found = (await cli.run("get", self.name, "-ojson", cli.DEADLINE)).check(f"read {self.name}")
        resources = json.loads(found)["sandbox"].get("resources") or {}
        for key, field, names in unlimited:
            if amount := int(resources.get(field) or 0):
                size = f"{amount / 1000:g} CPUs" if key == "cpu" else f"{amount >> 20} MiB of memory"
                _report_once(
                    f"Docker would not limit the {key} of {', '.join(names)}, but the sandbox has {size} "
                    f'for all services. Set limits in the task, or "{key}" in SANDKEEPER_EVAL_SANDBOX.'
                )

    def _renew(self, ttl: int) -> None:
        while not self._released.wait(ttl / 10):
            with self._updating:
                if self._released.is_set():
                    return
                result = cli.run_blocking("update", self.name, f"--ttl={ttl}s", "-ojson")
            if result.code != 0:
                self._report_failure("renew", result)
            elif (sandbox := json.loads(result.stdout)["sandbox"])["phase"] == "PHASE_PENDING":
                _report_waiting(sandbox["reason"])

    def _report_failure(self, action: str, result: Result) -> None:
        if result.code != 0 and "SANDBOX_NOT_FOUND" not in result.errors:
            _logger.warning("cannot %s the sandbox %s: %s", action, self.name, result.errors)

    async def terminate(self) -> None:
        await self._release("terminate", self.name, "--grace=0s", "--wait")

    async def discard(self) -> None:
        """Terminate the sandbox, so that it can be started again."""
        ended = await cli.run("terminate", self.name, "--grace=0s", "--wait", cli.DEADLINE)
        ended.check(f"terminate {self.name}")

    async def keep(self) -> None:
        """Leave the sandbox running for a day."""
        await self._release("update", self.name, "--ttl=24h")

    async def _release(self, *request: str) -> None:
        def send() -> None:
            with self._updating:
                self._report_failure(request[0], cli.run_blocking(*request))

        self._released.set()
        # The request completes even if the caller is cancelled.
        await asyncio.shield(asyncio.get_running_loop().run_in_executor(None, send))
        for command in self._commands:
            command.cancel()
        await asyncio.gather(*self._commands, return_exceptions=True)

    async def update(self, changes: Spec) -> None:
        (await cli.run("update", self.name, cli.DEADLINE, *cli.flags(changes))).check(f"update {self.name}")

    async def exec(
        self,
        command: Sequence[str],
        *,
        cwd: str | None = None,
        env: dict[str, str] | None = None,
        user: str | None = None,
        timeout: float | None = None,
        stdin: bytes | IO[bytes] = b"",
        limit: int = cli.OUTPUT_LIMIT,
        record_stdout: bool = True,
        merge_output: bool = False,
    ) -> Result:
        """Run a command. A failure of the cluster raises an error, and is never taken for the command's.

        The timeout kills all of its descendants, and a cancellation may miss those in other sessions.
        `merge_output` puts all output in stdout.
        """
        if sum(len(os.fsencode(word)) for word in command) > _LARGE_COMMAND:
            command = await self._as_script(command, user)
        flags = ["--interactive", "--usage", "-ojson", cli.DEADLINE]
        flags += cli.flags({"working-dir": cwd, "user": user, "no-record-stdout": not record_stdout})
        variables = cli.Variables()
        variables.add_env(env)
        flags += variables.flags
        flags += [f"--timeout={round(timeout * 1000)}ms"] if timeout else []
        result = await cli.run(
            "exec",
            self.name,
            *flags,
            "--",
            *command,
            env=variables.values,
            stdin=stdin,
            stderr=subprocess.STDOUT if merge_output else subprocess.PIPE,
            limit=limit + _EXIT_RECORD_SIZE,
        )
        errors = result.stdout if merge_output else result.stderr
        record = _EXIT_RECORD.search(errors, max(0, len(errors) - _EXIT_RECORD_SIZE))
        if not record:
            # As in a shell, these codes mean that the program is not executable or is missing.
            if result.code not in (126, 127):
                Result(result.code, b"", errors).check(f"run a command in {self.name}")
            return result
        usage = json.loads(record[0])["usage"]
        if usage["sandbox_end"] != "SANDBOX_END_UNSPECIFIED":
            raise SandkeeperError(f"the sandbox has ended; run `sandkeeper explain {self.name}` to see why")
        errors = errors[: record.start()][-limit:]
        stdout, stderr = (errors, b"") if merge_output else (result.stdout[-limit:], errors)
        return Result(result.code, stdout, stderr, timed_out=usage["limit"] == "PROCESS_LIMIT_TIMEOUT")

    async def watch(self, execution: Coroutine[Any, Any, Result], timeout: float | None) -> Result | None:
        """Return the result of an `exec`, or None after the timeout.

        As with `docker exec`, the command keeps running after a timeout or a cancellation.
        """
        command = asyncio.create_task(execution)
        self._commands.add(command)
        command.add_done_callback(self._forget)
        await asyncio.wait([command], timeout=timeout or None)
        if timeout and not command.done():
            # An election must not use up the command's time.
            began = time.monotonic()
            await cli.run("process", "list", self.name, cli.DEADLINE)
            if (stall := time.monotonic() - began) > _STALL:
                await asyncio.wait([command], timeout=min(timeout, stall))
        if command.cancelled():
            raise SandkeeperError(f"the sandbox {self.name} was released while a command ran")
        return command.result() if command.done() else None

    def _forget(self, command: asyncio.Task[Result]) -> None:
        self._commands.discard(command)
        # Otherwise asyncio would log the error of a command that nobody waits for.
        if not command.cancelled():
            command.exception()

    async def _as_script(self, command: Sequence[str], user: str | None) -> list[str]:
        path = f"/dev/shm/{uuid.uuid4()}"
        script = os.fsencode(f"/bin/rm {path}; exec {shlex.join(command)}")
        flags = cli.flags({"user": user, "mode": "600"})
        (await cli.run("files", "write", *flags, f"{self.name}:{path}", stdin=script)).check("send a command")
        return ["/bin/sh", path]

    async def upload(self, source: Path, target: str) -> None:
        """Copy a file or the contents of a directory. The copies belong to root."""
        parent = f"{self.name}:{PurePosixPath(target).parent}"
        (await cli.run("files", "mkdir", "--parents", "--user=0", cli.DEADLINE, parent)).check(
            f"create {parent}"
        )
        local = f"{source.absolute()}{'/.' if source.is_dir() else ''}"
        (await cli.run("cp", "--user=0", _COPY_DEADLINE, local, f"{self.name}:{target}")).check(
            f"copy {source}"
        )

    async def read_file(self, path: str, content: IO[bytes]) -> None:
        command = ["files", "read", "--user=0", _COPY_DEADLINE, f"{self.name}:{path}"]
        (await cli.run(*command, stdout=content)).check(f"read {path}")

    async def copy_file(self, path: str, target: Path) -> None:
        """Unlike `read_file`, this follows no link, and also works after the main command has ended."""
        command = ["cp", "--allow-changes", _COPY_DEADLINE, f"{self.name}:{path}", str(target.absolute())]
        (await cli.run(*command)).check(f"read {path}")

    async def read_directory(self, path: str, archive: IO[bytes]) -> None:
        """Write the directory's contents as a tar archive. Its files may change meanwhile."""
        command = ["cp", "--allow-changes", _COPY_DEADLINE, f"{self.name}:{path}/.", "-"]
        (await cli.run(*command, stdout=archive)).check(f"read {path}")


def _report_once(message: str) -> None:
    if message not in _reported:
        _reported.add(message)
        _logger.warning(message)


def _report_waiting(reason: str) -> None:
    """Report each reason once, whatever numbers it has."""
    if (kind := re.sub(r"\d+", "", reason)) not in _reported:
        _reported.add(kind)
        _logger.warning("Sandboxes are waiting for capacity: %s", reason)


def _ttl() -> int:
    text = os.environ.get("SANDKEEPER_EVAL_TTL", "300")
    if not text.isdecimal() or int(text) < 5:
        raise ValueError(f"SANDKEEPER_EVAL_TTL must be a number of seconds, at least 5, but is {text!r}")
    return int(text)


def _overrides() -> Spec:
    try:
        return {**json.loads(os.environ.get("SANDKEEPER_EVAL_SANDBOX", "{}"))}
    except (TypeError, ValueError):
        raise ValueError('SANDKEEPER_EVAL_SANDBOX must be a JSON object, such as {"pool": "evals"}') from None
