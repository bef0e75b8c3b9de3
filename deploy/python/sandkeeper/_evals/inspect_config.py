"""Reads the configuration of an Inspect sandbox, with the defaults of Inspect's Docker provider."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path
from typing import Any

import yaml
from inspect_ai.util import ComposeConfig, is_dockerfile

from . import images
from .cache import Cache
from .compose import limits
from .compose_files import Project
from .sandbox import Spec

# A single service with only these keys needs no Docker.
_PLAIN_KEYS = {
    *("image", "build", "command", "entrypoint", "working_dir", "environment"),
    *("cpus", "mem_limit", "deploy", "network_mode", "init", "stop_grace_period"),
}


def project(config: object, metadata: dict[str, str]) -> Project:
    """Express any kind of configuration as one Compose file."""
    if isinstance(config, ComposeConfig):
        return Project(Path.cwd(), [config.model_dump_json(by_alias=True, exclude_none=True)], {})
    if config is None:
        return _idle_service(Path.cwd(), image="python:3.12-bookworm")
    if not isinstance(config, str):
        raise ValueError(f"expected a Dockerfile, a Compose file or a ComposeConfig, but got {type(config)}")
    path = Path(config).resolve()
    if is_dockerfile(config):
        return _idle_service(path.parent, build={"dockerfile": path.name})
    text = path.read_text()
    named = {f"SAMPLE_METADATA_{key.replace(' ', '_').upper()}": value for key, value in metadata.items()}
    return Project(path.parent, [text], {name: str(value) for name, value in named.items() if name in text})


def _idle_service(directory: Path, **keys: object) -> Project:
    service = {"command": "tail -f /dev/null", "network_mode": "none", **keys}
    return Project(directory, [json.dumps({"services": {"default": service}})], {})


def default_service(project: Project) -> str:
    document = yaml.load(project.documents[0], yaml.BaseLoader)
    try:
        services = document["services"]
        marked = [name for name in services if services[name].get("x-default", "").lower() == "true"]
    except (AttributeError, KeyError, TypeError):
        raise ValueError(f"the Compose file in {project.directory} has no valid `services`") from None
    return str(marked[0]) if marked else "default"


async def plain_sandbox(project: Project, name: str, cache: Cache) -> Spec | None:
    """Build the project's image and describe its sandbox, unless the project needs Compose."""
    service = _plain_service(project)
    if service is None:
        return None
    if build := service.get("build"):
        section = {"context": build} if isinstance(build, str) else build
        if "://" not in (context := section.get("context", ".")):
            section["context"] = str(project.directory / context)
        service["image"] = await images.build(cache, name, section)
    cpus, memory = limits(service)
    return {
        "image": service["image"],
        "command": _words(service.get("entrypoint", [])),
        "args": _words(service.get("command", [])),
        "working-dir": service.get("working_dir"),
        "env": service.get("environment"),
        "network": service.get("network_mode"),
        "cpu": cpus or None,
        "memory": _bytes(memory) or None,
    }


def _plain_service(project: Project) -> dict[str, Any] | None:
    """The only service, if a sandbox can honour all of its settings."""
    (text,) = project.documents
    try:
        document = yaml.safe_load(text)
        document.pop("version", None)
        config = ComposeConfig.model_validate(document).model_dump(by_alias=True, exclude_none=True)
        (service,) = config["services"].values()
    except (ValueError, yaml.YAMLError):
        return None
    env = service.get("environment", [])
    is_plain = (
        all(key in _PLAIN_KEYS or key.startswith("x-") for key in service)
        and (service.get("image") or service.get("build"))
        and "networks" not in config
        and service.get("network_mode") in (None, "none", "bridge")
        and service.get("entrypoint") not in ("", [])
        and "reservations" not in service.get("deploy", {}).get("resources", {})
        # Compose interpolates variables, and fills in those without a value.
        and "$" not in json.dumps(service, default=str)
        and (None not in env.values() if isinstance(env, dict) else all("=" in entry for entry in env))
    )
    return dict(service) if is_plain else None


def _words(command: str | list[str]) -> list[str]:
    return shlex.split(command) if isinstance(command, str) else command


def _bytes(size: str) -> int:
    """All of Compose's units are powers of 1,024."""
    match = re.fullmatch(r"(\d*\.?\d+) ?([kmgt]?)i?b?", size.lower())
    if not match:
        raise ValueError(f"invalid memory limit {size!r}; write a size such as 512m or 2g")
    return int(float(match[1]) * 1024 ** " kmgt".index(match[2]))
