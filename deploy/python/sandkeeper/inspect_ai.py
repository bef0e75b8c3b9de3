"""Inspect's sandbox type `sandkeeper`. Inspect loads this module through an entry point."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import posixpath
import shlex
import time
from dataclasses import dataclass
from typing import Literal, overload

from inspect_ai.util import (
    ComposeConfig,
    ExecResult,
    OutputLimitExceededError,
    SandboxConnection,
    SandboxEnvironment,
    SandboxEnvironmentConfigType,
    SandboxEnvironmentLimits,
    SandboxTimeoutError,
    SandboxUnavailableError,
    SandboxUserUnsupportedError,
    sandboxenv,
)

from ._evals import cli, inspect_config, launch
from ._evals.cache import Cache
from ._evals.container import Container
from ._evals.sandbox import LABEL, Sandbox
from ._evals.service import Service

__all__ = ["Environment"]

# These scripts may run as root, so they ignore the image's PATH.
_SCRIPT_ENV = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C"}
_WRITE = 'mkdir -p "${1%/*}/" && cat >"$1"'
_READ = """
[ ! -d "$1" ] || { echo "cannot read: Is a directory" >&2; exit 1; }
[ ! -p "$1" ] || { echo "cannot read a pipe" >&2; exit 1; }
head -c "$2" "$1"
"""
# The image's PATH may have directories that the workload can write to.
_SURVEY = 'for p in /usr/bin/timeout /bin/timeout ""; do [ -x "$p" ] && break; done; echo "$p"; pwd'
_FILE_TIMEOUT = 600
# As in Inspect's Docker provider: SIGKILL follows SIGTERM after 5 s, and the response may take 5 s more.
_KILL_AFTER = "5s"
_RESPONSE_TIMEOUT = 10
# The exit codes of the `timeout` of GNU and of BusyBox.
_TIMED_OUT = (124, 137, 143)
_FILE_ERRORS = (errno.ENOENT, errno.EACCES, errno.EPERM, errno.EISDIR, errno.ENOTDIR)

_cache = Cache()
_running: set[Sandbox] = set()


@dataclass(frozen=True)
class _Survey:
    working_dir: str
    # The path of the program `timeout`, if the image has it.
    timeout: str


@sandboxenv(name="sandkeeper")
class Environment(SandboxEnvironment):
    """A sample's sandbox, or one of the Compose services in it."""

    def __init__(self, container: Container | Service) -> None:
        super().__init__()
        self._sandbox = container.sandbox
        self._container = container
        self._survey: _Survey | None = None

    @classmethod
    def config_files(cls) -> list[str]:
        return ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml", "Dockerfile"]

    def default_polling_interval(self) -> float:
        """As in Inspect's Docker provider."""
        return 0.2

    @classmethod
    def config_deserialize(cls, config: dict[str, object]) -> ComposeConfig:
        return ComposeConfig.model_validate(config)

    @classmethod
    async def task_init(cls, task_name: str, config: SandboxEnvironmentConfigType | None) -> None:
        (await cli.run("whoami")).check("use the Sandkeeper cluster")

    @classmethod
    async def sample_init(
        cls, task_name: str, config: SandboxEnvironmentConfigType | None, metadata: dict[str, str]
    ) -> dict[str, SandboxEnvironment]:
        project = inspect_config.project(config, metadata)
        default = inspect_config.default_service(project)
        sandbox = Sandbox("inspect", task_name)
        try:
            # Inspect's Docker provider also begins a sample whose services are unhealthy.
            containers = await launch.up(
                sandbox,
                {},
                project,
                task_name,
                _cache,
                accept_unhealthy=True,
                is_basic=inspect_config.is_basic(project),
            )
            if isinstance(only := next(iter(containers.values()), None), Container):
                containers = {default: only}
            if default not in containers:
                raise ValueError(f"the service {default} is missing or has exited; it must keep running")
        except BaseException:
            await sandbox.terminate()
            raise
        _running.add(sandbox)
        # Inspect takes the first one as the default.
        return {name: cls(containers[name]) for name in [default, *containers]}

    @classmethod
    async def sample_cleanup(
        cls,
        task_name: str,
        config: SandboxEnvironmentConfigType | None,
        environments: dict[str, SandboxEnvironment],
        interrupted: bool,
    ) -> None:
        for sandbox in {environment.as_type(cls)._sandbox for environment in environments.values()}:
            _running.discard(sandbox)
            await sandbox.terminate()

    @classmethod
    async def task_cleanup(
        cls, task_name: str, config: SandboxEnvironmentConfigType | None, cleanup: bool
    ) -> None:
        """Inspect calls this after all tasks of a run."""
        left = list(_running)
        _running.clear()
        _cache.clear()
        await asyncio.gather(*(sandbox.terminate() if cleanup else sandbox.keep() for sandbox in left))
        if left and not cleanup:
            print("These sandboxes keep running for 24 hours:", *(sandbox.name for sandbox in left))

    @classmethod
    async def cli_cleanup(cls, id: str | None) -> None:
        listed = (await cli.run("list", f"--label={LABEL}=inspect", "-ojson")).check("list the sandboxes")
        if names := [id] if id else [sandbox["name"] for sandbox in json.loads(listed)["sandboxes"]]:
            ended = await cli.run("terminate", "--grace=0s", "--wait", "--", *names)
            print(ended.check("terminate the sandboxes"), end="")

    async def connection(self, *, user: str | None = None) -> SandboxConnection:
        flags = ["exec", "-it", *([f"--user={user}"] if user else [])]
        if isinstance(self._container, Container):
            words = [*flags, self._sandbox.name, "--"]
        else:
            words = ["exec", "-it", self._sandbox.name, "--", "docker", *flags, self._container.container]
        return SandboxConnection(type="sandkeeper", command=shlex.join(["sandkeeper", *words, "bash", "-l"]))

    async def exec(
        self,
        cmd: list[str],
        input: str | bytes | None = None,
        cwd: str | None = None,
        env: dict[str, str] | None = None,
        user: str | None = None,
        timeout: int | None = None,
        timeout_retry: bool = True,
        concurrency: bool = True,
    ) -> ExecResult[str]:
        cwd = cwd and await self._absolute(cwd)
        limit = SandboxEnvironmentLimits.MAX_EXEC_OUTPUT_SIZE
        result = await self._run(cmd, input or b"", cwd, env, user, timeout, limit)
        if "permission denied" in (failure := _start_failure(result)).lower() and cmd[0] in failure:
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), cmd[0])
        return ExecResult(result.code == 0, result.code, result.output, result.errors)

    async def write_file(self, file: str, contents: str | bytes, *, user: str | None = None) -> None:
        await self._run_on_file(_WRITE, file, user, contents, cli.OUTPUT_LIMIT)

    @overload
    async def read_file(self, file: str, text: Literal[True] = True, *, user: str | None = None) -> str: ...

    @overload
    async def read_file(self, file: str, text: Literal[False], *, user: str | None = None) -> bytes: ...

    async def read_file(self, file: str, text: bool = True, *, user: str | None = None) -> str | bytes:
        limit = SandboxEnvironmentLimits.MAX_READ_FILE_SIZE
        contents = await self._run_on_file(_READ, file, user, b"", limit + 1)
        if len(contents) > limit:
            raise OutputLimitExceededError(SandboxEnvironmentLimits.MAX_READ_FILE_SIZE_STR, None)
        return contents.decode() if text else contents

    async def _run_on_file(
        self, script: str, file: str, user: str | None, stdin: str | bytes, limit: int
    ) -> bytes:
        command = ["/bin/sh", "-c", script, "sh", await self._absolute(file), str(limit)]
        result = await self._run(
            command, stdin, "/", _SCRIPT_ENV, user, _FILE_TIMEOUT, limit, record_stdout=False
        )
        if result.code == 0:
            return result.stdout
        if user and f"user {user}" in (failure := _start_failure(result)).replace('"', ""):
            raise SandboxUserUnsupportedError(failure)
        for number in _FILE_ERRORS:
            if f": {os.strerror(number)}\n" in result.errors:
                raise OSError(number, os.strerror(number), file)
        raise OSError(errno.EIO, (result.errors or result.output[:1024]).strip(), file)

    async def _absolute(self, path: str) -> str:
        try:
            return posixpath.join((await self._surveyed()).working_dir, path)
        except cli.SandkeeperError as error:
            raise SandboxUnavailableError(str(error)) from error

    async def _surveyed(self) -> _Survey:
        if self._survey is None:
            execution = self._container.exec(["/bin/sh", "-c", _SURVEY], limit=8192)
            result = await self._sandbox.watch(execution, _FILE_TIMEOUT)
            if not result:
                raise cli.SandkeeperError(f"cannot find the working directory within {_FILE_TIMEOUT} s")
            # An image without a shell can still run commands.
            output = "\n/" if result.code in (126, 127) else result.check("find the working directory")
            timeout, _, working_dir = output.removesuffix("\n").partition("\n")
            self._survey = _Survey(working_dir, timeout)
        return self._survey

    async def _run(
        self,
        command: list[str],
        stdin: str | bytes,
        cwd: str | None,
        env: dict[str, str] | None,
        user: str | None,
        timeout: int | None,
        limit: int,
        record_stdout: bool = True,
    ) -> cli.Result:
        """Run a command, and raise the errors that Inspect expects."""
        stdin = stdin.encode() if isinstance(stdin, str) else stdin
        try:
            # As in Docker's provider. The sandbox's own timeout would kill what a finished command has left.
            wrapper = timeout and (await self._surveyed()).timeout
            execution = self._container.exec(
                [wrapper, "-k", _KILL_AFTER, f"{timeout}s", *command] if wrapper else command,
                cwd=cwd,
                env=env,
                user=user,
                stdin=stdin,
                limit=limit,
                record_stdout=record_stdout,
            )
            began = time.monotonic()
            if timeout and not wrapper:
                result: cli.Result | None = await asyncio.wait_for(execution, timeout)
            else:
                result = await self._sandbox.watch(execution, timeout and timeout + _RESPONSE_TIMEOUT)
        except cli.SandkeeperError as error:
            raise SandboxUnavailableError(str(error)) from error
        except asyncio.TimeoutError:
            raise SandboxTimeoutError(
                f"Command timed out after {timeout} seconds", reason="command"
            ) from None
        if not result:
            raise SandboxTimeoutError(
                f"the sandbox has not responded within {timeout} s", reason="no_response"
            )
        if timeout and result.code in _TIMED_OUT and time.monotonic() - began >= timeout:
            output = result.output + result.errors or None
            raise SandboxTimeoutError(f"Command timed out after {timeout} seconds", output, reason="command")
        return result


def _start_failure(result: cli.Result) -> str:
    """Why Sandkeeper, Docker or `timeout` could not start a command, or else nothing."""
    reporters = ("error: ", "OCI runtime exec", "unable to find user", "timeout: ", "/bin/timeout: ")
    text = (result.output + result.errors).strip() if result.code == 126 else ""
    return text if text.removeprefix("/usr").startswith(reporters) and "\n" not in text else ""
