"""Runs a plain service as the sandbox's own container."""

from __future__ import annotations

import json
import logging
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from . import cli, health, images, plain
from .cache import Cache
from .cli import Result, SandkeeperError
from .interpolation import NeedsDocker
from .sandbox import Sandbox, Spec

# The agent gets the first variable, and responds with the second.
_SETTINGS = "SANDKEEPER_AS_DOCKER"
_REPORT = 'printf "%s\\n%s" "$SANDKEEPER_DOCKER_CONFIG" "$HOME"'
_REPORT_LIMIT = 1 << 20
_REPORT_TIMEOUT = 600
_PROBE_OUTPUT_LIMIT = 4096

_logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Container:
    sandbox: Sandbox
    # The container's user. Naming it makes each command look up its current groups.
    user: str | None = None
    # What every command gets, whoever its user is.
    env: dict[str, str] = field(default_factory=dict)
    # The service has no way out, whatever a network policy allows.
    is_isolated: bool = False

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
        """Like `Sandbox.exec`."""
        return await self.sandbox.exec(
            command,
            cwd=cwd,
            env={**self.env, **(env or {})},
            user=user or self.user,
            stdin=stdin,
            limit=limit,
            record_stdout=record_stdout,
            merge_output=merge_output,
        )


async def up(
    sandbox: Sandbox,
    spec: Spec,
    service: plain.Service,
    name: str,
    cache: Cache,
    accept_unhealthy: bool = False,
) -> Container:
    """Start the service, and wait until it is healthy. After NeedsDocker, the sandbox can start again."""
    is_isolated = service.spec.get("network") == "none" or "no-egress" in service.spec
    if is_isolated:
        spec = {key: value for key, value in spec.items() if key not in ("no-egress", "egress-allow")}
    spec = {**spec, **service.spec}
    if service.build:
        spec["image"] = await images.build(cache, name, service.build)
    settings = {"hostname": secrets.token_hex(6), **service.settings}
    if "network" not in spec:
        # The network of a project resolves the names of its services.
        settings["hosts"] = [*settings.get("hosts", []), f"127.0.1.1\t{service.name}"]
    await sandbox.start({**spec, "env": {**spec["env"], _SETTINGS: json.dumps(settings)}})

    config, home = await _report(sandbox)
    if not config:
        if service.settings or service.platform:
            await sandbox.discard()
            raise NeedsDocker("its agent cannot apply all of its settings")
        _warn_of_differences()
    elif service.platform not in (None, f"linux/{config['Architecture']}"):
        await sandbox.discard()
        raise NeedsDocker(f"its image is not for {service.platform}")
    await sandbox.warn_of_caps(
        without_cpu=[] if spec.get("cpu") else [service.name],
        without_memory=[] if spec.get("memory") else [service.name],
    )
    env = {"HOME": home} if config.get("SetsHome") else {}
    container = Container(sandbox, config.get("User") or None, env, is_isolated)
    try:
        await health.wait(
            [config.get("Healthcheck") or {}, service.healthcheck],
            config.get("Shell") or ["/bin/sh", "-c"],
            lambda command: container.exec(command, limit=_PROBE_OUTPUT_LIMIT),
        )
    except health.Unhealthy as error:
        if not accept_unhealthy:
            raise
        _logger.warning("%s: %s", sandbox.name, error)
    return container


async def _report(sandbox: Sandbox) -> tuple[dict[str, Any], str]:
    """The container's configuration, which is empty if the agent reports none, and its HOME."""
    result = await sandbox.exec(
        ["/bin/sh", "-c", _REPORT], cwd="/", timeout=_REPORT_TIMEOUT, limit=_REPORT_LIMIT, record_stdout=False
    )
    # The image has no shell.
    if result.code == 127:
        return {}, ""
    report, _, home = result.check(f"read the configuration of {sandbox.name}").partition("\n")
    try:
        return dict(json.loads(report or "{}")), home
    except (TypeError, ValueError):
        raise SandkeeperError(f"the shell of {sandbox.name} has printed an invalid configuration") from None


@cache
def _warn_of_differences() -> None:
    _logger.warning(
        "Results may differ from Docker's: the health checks of images are ignored, and commands behave as "
        "in any sandbox. Use images with /bin/sh, on current agents with the runtime oci or containerd."
    )
