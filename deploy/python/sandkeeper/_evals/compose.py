"""Runs a Compose project with the Docker of a nesting sandbox.

The cluster builds or pulls all images before the sandbox is created. Trials therefore share the builds, the
sandbox needs no egress to start, and no trial holds capacity while it waits for more.
"""

from __future__ import annotations

import asyncio
import json
import logging
import shlex
import time
from pathlib import Path
from typing import Any

from . import cli, devices, docker_images, images
from .cache import Cache
from .cli import SandkeeperError
from .compose_files import Project, template
from .paths import ROOT, local
from .sandbox import Sandbox, Spec
from .service import Service

_FILE = "/root/compose.yaml"
COMMAND = ("docker", "compose", f"--file={_FILE}")
# This takes a third of the CPU time of `compose ps`.
_LIST = """
set -e
ids=$(docker ps --all --quiet --filter label=com.docker.compose.project=eval)
[ -z "$ids" ] || exec docker container inspect --format "$1" $ids
"""
_STATE = (
    '{"id": {{json .ID}}, "service": {{json (index .Config.Labels "com.docker.compose.service")}}, '
    '"state": {{json .State.Status}}, "code": {{.State.ExitCode}}, '
    '"health": "{{if .State.Health}}{{.State.Health.Status}}{{end}}"}'
)
_STEP_TIMEOUT = 1800
_DOCKER_MEMORY = 512 << 20
_DEFAULT_SERVICE_MEMORY = 1 << 30

_logger = logging.getLogger(__name__)


async def up(
    sandbox: Sandbox, spec: Spec, project: Project, cache: Cache, accept_unhealthy: bool = False
) -> dict[str, Service]:
    """Start the sandbox and the project, and return the services that keep running."""
    model = await project.model(cache, sandbox.framework)
    services = model["services"]
    for name, service in services.items():
        if devices.reservations(service):
            raise devices.unavailable_in_docker(name)
    built = await _build(services, cache)
    wanted = sorted(set(built.values()))
    mounts = await docker_images.mounts(wanted, services.values(), cache)
    spec = {"template": template(), **_size(list(services.values())), **spec}
    try:
        await sandbox.start({**spec, "mount-image": [f"{image}:{path}" for image, path in mounts.items()]})
    except cli.Refused:
        if not mounts:
            raise
        # Virtual machines, older agents and older control nodes mount no images.
        mounts = {}
        await sandbox.start(spec)
    await sandbox.warn_of_caps(
        without_cpu=[name for name, service in services.items() if not limits(service)[0]],
        without_memory=[name for name, service in services.items() if not int(limits(service)[1])],
    )

    loaded = {image: await docker_images.add(sandbox, image, mounts.get(image), cache) for image in wanted}
    for name, service in services.items():
        service.pop("build", None)
        service.update(image=loaded[built[name]], pull_policy="never")
    for path in _mounted_paths(model):
        if path.startswith(f"{ROOT}/") and (source := Path(local(path))).exists():
            await sandbox.upload(source, path)
    await _run(sandbox, "write the Compose file", ["sh", "-c", f"cat >{_FILE}"], json.dumps(model).encode())
    try:
        await _run(sandbox, "start the services", [*COMMAND, "up", "--detach"])
        return await _wait_until_healthy(sandbox, accept_unhealthy)
    except SandkeeperError as error:
        logs = await sandbox.exec([*COMMAND, "logs", "--tail=20"], user="0", timeout=60, limit=8192)
        raise SandkeeperError(f"{error}\n{logs.output}") from None


def copy(source: str, target: str) -> list[str]:
    """A command like `docker compose cp` for a file or `DIR/.`, which uses the service's own programs.

    Where the agent cannot filter devices, Docker 26 cannot copy to or from a container that has a
    read-only mount.
    """

    def at(place: str, script: str) -> str:
        if place.startswith("/"):
            return shlex.join(["sh", "-c", script, place])
        service, path = place.split(":", 1)
        return shlex.join([*COMMAND, "exec", "-T", "--user=0", service, "sh", "-c", script, path])

    if source.endswith("/."):
        read, write = 'tar -cC "$0" .', 'mkdir -p "$0" && tar -xoC "$0"'
    else:
        read, write = 'stat -Lc %a "$0" && cat "$0"', 'read mode && cat >"$0" && chmod -- "$mode" "$0"'
    return ["bash", "-o", "pipefail", "-c", f"{at(source, read)} | {at(target, write)}"]


def limits(service: dict[str, Any]) -> tuple[float, str]:
    """A service's CPUs and memory, or 0 for no limit."""
    deployed = service.get("deploy", {}).get("resources", {}).get("limits", {})
    cpus = service.get("cpus") or deployed.get("cpus", 0)
    return float(cpus), str(service.get("mem_limit") or deployed.get("memory", 0))


def _size(services: list[dict[str, Any]]) -> Spec:
    """What no service limits stays as in the template."""
    cpus, memory = zip(*map(limits, services))
    size = {}
    if any(cpus):
        size["cpu"] = f"{max(sum(cpus), 1):.3f}"
    if any(map(int, memory)):
        size["memory"] = str(_DOCKER_MEMORY + sum(int(each) or _DEFAULT_SERVICE_MEMORY for each in memory))
    return size


async def _build(services: dict[str, Any], cache: Cache) -> dict[str, str]:
    """Return the cluster image of each service."""
    built, by_tag = {}, {}
    # A service may name the image that another one builds.
    for name, service in sorted(services.items(), key=lambda item: "build" not in item[1]):
        if "build" in service:
            section = _for_this_machine(service["build"])
            built[name] = by_tag[service.get("image")] = await images.build(cache, name, section)
        else:
            built[name] = by_tag.get(service["image"]) or await images.fetch(cache, service["image"])
    return built


def _mounted_paths(model: dict[str, Any]) -> set[str]:
    mounts = [mount for service in model["services"].values() for mount in service.get("volumes", [])]
    files = [*model.get("configs", {}).values(), *model.get("secrets", {}).values()]
    return {mount.get("source", "") for mount in mounts} | {file.get("file", "") for file in files}


async def _wait_until_healthy(sandbox: Sandbox, accept_unhealthy: bool) -> dict[str, Service]:
    """Unlike `up --wait`, this accepts a service that has exited with 0."""
    deadline = time.monotonic() + _STEP_TIMEOUT
    while time.monotonic() < deadline:
        listed = await _run(sandbox, "list the services", ["sh", "-c", _LIST, "sh", _STATE])
        rows = [json.loads(line) for line in listed.splitlines()]
        rows = [row for row in rows if (row["state"], row["code"]) != ("exited", 0)]
        for row in rows:
            if row["state"] in ("exited", "dead"):
                raise SandkeeperError(f"the service {row['service']} has failed: exit code {row['code']}")
            if row["health"] == "unhealthy" and not accept_unhealthy:
                raise SandkeeperError(f"the service {row['service']} has failed: it is unhealthy")
        if all(row["state"] == "running" and row["health"] != "starting" for row in rows):
            for row in rows:
                if row["health"] == "unhealthy":
                    _logger.warning("the service %s is unhealthy", row["service"])
            return {row["service"]: Service(sandbox, row["id"]) for row in rows}
        await asyncio.sleep(1)
    raise SandkeeperError(f"the services are not healthy after {_STEP_TIMEOUT} s")


async def _run(sandbox: Sandbox, action: str, command: list[str], stdin: bytes = b"") -> str:
    return (await sandbox.exec(command, user="0", timeout=_STEP_TIMEOUT, stdin=stdin)).check(action)


def _for_this_machine(node: Any) -> Any:  # noqa: ANN401
    """A part of the model with local paths, and without Compose's escape for `$`."""
    if isinstance(node, dict):
        return {_for_this_machine(key): _for_this_machine(value) for key, value in node.items()}
    if isinstance(node, list):
        return [_for_this_machine(value) for value in node]
    return local(node.replace("$$", "$")) if isinstance(node, str) else node
