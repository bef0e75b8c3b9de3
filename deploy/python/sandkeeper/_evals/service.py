"""Runs commands in a container of a sandbox's Docker."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from . import cli
from .cli import Result
from .sandbox import Sandbox

# Passes on the variables EVAL_ENV_* without that prefix. Their own names could affect Docker itself.
_DOCKER_EXEC = (
    'exec docker exec --env-file <(for v in ${!EVAL_ENV_@}; do echo "${v#EVAL_ENV_}=${!v}"; done) "$@"'
)
# Docker reads no longer line from a file of variables.
_MAX_LINE = 60_000


@dataclass(frozen=True)
class Service:
    """The running container of a service."""

    sandbox: Sandbox
    container: str

    async def exec(
        self,
        command: Sequence[str],
        *,
        cwd: str | None = None,
        env: dict[str, str] | None = None,
        user: str | None = None,
        stdin: bytes = b"",
        limit: int = cli.OUTPUT_LIMIT,
        record_stdout: bool = True,
        merge_output: bool = False,
    ) -> Result:
        """Like `Sandbox.exec`, but a cancellation leaves the command running."""
        docker, variables = self._docker_exec(cwd, env, user)
        result = await self.sandbox.exec(
            [*docker, *command],
            env=variables,
            user="0",
            stdin=stdin,
            limit=limit,
            record_stdout=record_stdout,
            merge_output=merge_output,
        )
        errors = result.stdout if merge_output else result.stderr
        if errors.lower().startswith(f"error response from daemon: container {self.container}".encode()):
            Result(result.code, b"", errors).check("run a command in the service")
        return result

    def _docker_exec(
        self, cwd: str | None, env: dict[str, str] | None, user: str | None
    ) -> tuple[list[str], dict[str, str]]:
        """The words before a command, and the variables with which they must run. No word has a value."""
        flags = ["--interactive", *cli.flags({"workdir": cwd, "user": user})]
        variables = {}
        for key, value in (env or {}).items():
            if (
                key.isascii()
                and key.isidentifier()
                and value.isprintable()
                and len(value.encode()) < _MAX_LINE
            ):
                variables[f"EVAL_ENV_{key}"] = value
            else:
                variables[key] = value
                flags.append(f"--env={key}")
        docker = ["bash", "-c", _DOCKER_EXEC, "bash"] if variables else ["docker", "exec"]
        return [*docker, *flags, self.container], variables
