"""Describes the sandbox of a plain service: a project's only one, which is the same without Docker."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import yaml

from . import devices
from .compose import limits
from .compose_files import Project
from .health import from_compose
from .interpolation import NeedsDocker, Private, Reader, words
from .paths import local
from .sandbox import Spec

_APPLIED = {
    *("image", "build", "command", "entrypoint", "working_dir", "environment", "env_file", "user", "init"),
    *("healthcheck", "hostname", "extra_hosts", "network_mode", "networks", "platform", "security_opt"),
    *("cpus", "mem_limit", "deploy", "gpus", "shm_size", "pull_policy"),
}
# A task cannot observe these.
_WITHOUT_EFFECT = {
    *("expose", "ports", "labels", "logging", "mem_reservation", "stop_grace_period", "stop_signal"),
}
_DEFAULTS = {"privileged": False, "read_only": False, "restart": "no", "stdin_open": False, "tty": False}
_BUILD_KEYS = {
    "context",
    "dockerfile",
    "dockerfile_inline",
    "args",
    "target",
    "network",
    "cache_from",
    "tags",
}
_NO_NEW_PRIVILEGES = (["no-new-privileges"], ["no-new-privileges:true"], ["no-new-privileges=true"])


@dataclass(frozen=True)
class Service:
    name: str
    # The flags of `create`. They lack the image if it must be built.
    spec: Spec
    build: dict[str, Any] | None = None
    # What the agent must apply. See SANDKEEPER_AS_DOCKER in the guide to containers.
    settings: dict[str, Any] = field(default_factory=dict)
    # The fields that override the image's.
    healthcheck: dict[str, Any] = field(default_factory=dict)
    platform: str | None = None

    @property
    def has_devices(self) -> bool:
        return "gpus" in self.spec or "device" in self.spec

    def with_default_gpus(self, count: int) -> Service:
        """As in Harbor's Docker environment, the service's own reservation of GPUs takes precedence."""
        return replace(self, spec={"gpus": count, **self.spec}) if count else self


def read(project: Project, is_secret: Callable[[str], bool] = lambda _: False) -> Service:
    """Raise NeedsDocker unless the project is one plain service. Compose then also reports invalid files."""
    try:
        reader = Reader(project, is_secret)
        model: dict[str, Any] = {}
        for text in project.documents:
            model = _merge(model, _normalize(reader, reader.document(text)))
        _require_only(model, {"services", "networks", "name", "version"})
        if len(model["services"]) != 1:
            raise NeedsDocker("it has several services")
        ((name, service),) = model["services"].items()
        env = {**reader.env_files(service.get("env_file", [])), **service["environment"]}
        service["environment"] = {key: value for key, value in env.items() if value is not None}
        return describe(name, service, project.directory, is_secret, model.get("networks") or {})
    except (
        AttributeError,
        KeyError,
        OSError,
        RecursionError,
        TypeError,
        ValueError,
        yaml.YAMLError,
    ) as error:
        raise NeedsDocker(f"only Compose can read its files ({type(error).__name__})") from None


def describe(
    name: str,
    service: dict[str, Any],
    directory: Path,
    is_secret: Callable[[str], bool],
    networks: dict[str, Any],
) -> Service:
    """Translate an interpolated service whose `environment` is a mapping."""
    defaults = {key for key, value in _DEFAULTS.items() if service.get(key) == value}
    _require_only(service, _APPLIED | _WITHOUT_EFFECT | defaults)
    if "security_opt" in service and service["security_opt"] not in _NO_NEW_PRIVILEGES:
        raise NeedsDocker("it has the key security_opt")
    if not isinstance(service.get("init", False), bool):
        raise NeedsDocker("init is neither true nor false")
    if any(service.get(key) in ("", []) for key in ("command", "entrypoint", "user")):
        raise NeedsDocker("its command, entrypoint or user is empty")
    env = service["environment"]
    secret = {key for key, value in env.items() if is_secret(key) or (value and isinstance(value, Private))}
    build = _build(service["build"], directory) if "build" in service else None
    spec = {
        "image": None if build else service["image"],
        "always-pull": not build and service.get("pull_policy") == "always",
        "command": words(service.get("entrypoint") or []),
        "args": words(service.get("command") or []),
        "no-init": not service.get("init"),
        "allow-setuid": "security_opt" not in service,
        "working-dir": service.get("working_dir"),
        "env": {key: value for key, value in env.items() if key not in secret},
        "secret-env": {key: env[key] for key in secret},
        **_limits(service),
        **devices.flags(name, service),
        **_network(service, networks),
    }
    settings = {
        "user": service.get("user"),
        "hostname": service.get("hostname"),
        "hosts": _hosts(service.get("extra_hosts", [])),
        "shm_size": _bytes(service.get("shm_size", "0")),
    }
    if spec["memory"] and settings["shm_size"] > spec["memory"] // 2:
        raise NeedsDocker("shm_size is more than half of its memory")
    settings = {key: value for key, value in settings.items() if value}
    healthcheck = from_compose(service.get("healthcheck") or {})
    return Service(name, spec, build, settings, healthcheck, service.get("platform"))


def _require_only(section: dict[str, Any], keys: set[str]) -> None:
    if others := section.keys() - keys:
        raise NeedsDocker(f"it has the key {min(others)}")


def _normalize(reader: Reader, document: dict[str, Any]) -> dict[str, Any]:
    """Give the sections that merge key by key the form of a mapping."""
    for service in document["services"].values():
        service["environment"] = reader.variables(service.get("environment") or {})
        if isinstance(service.get("build"), str):
            service["build"] = {"context": service["build"]}
        if "args" in service.get("build", {}):
            service["build"]["args"] = reader.variables(service["build"]["args"])
    return document


def _merge(base: dict[str, Any], override: dict[str, Any]) -> dict[str, Any]:
    merged = {**base, **override}
    for key in base.keys() & override.keys() - {"command", "entrypoint", "test"}:
        if isinstance(base[key], dict) and isinstance(override[key], dict):
            merged[key] = _merge(base[key], override[key])
        elif not all(isinstance(value, (str, bool)) for value in (base[key], override[key])):
            raise NeedsDocker(f"several files set {key}")
    return merged


def _build(section: dict[str, Any], directory: Path) -> dict[str, Any]:
    _require_only(section, _BUILD_KEYS)
    context = local(section.get("context", "."))
    return {**section, "context": context if "://" in context else str(directory / context)}


def _limits(service: dict[str, Any]) -> Spec:
    _require_only(service.get("deploy", {}), {"resources"})
    for name, section in service.get("deploy", {}).get("resources", {}).items():
        _require_only(
            section, {"cpus", "memory", "devices"} if name == "reservations" else {"cpus", "memory"}
        )
    cpus, memory = limits(service)
    return {"cpu": cpus or None, "memory": _bytes(memory) or None}


def _network(service: dict[str, Any], networks: dict[str, Any]) -> Spec:
    if mode := service.get("network_mode"):
        if mode not in ("none", "bridge") or "networks" in service:
            raise NeedsDocker(f"its network_mode is {mode}")
        return {"network": mode}
    joined = service.get("networks", ["default"])
    if len(joined) != 1 or (isinstance(joined, dict) and any(joined.values())):
        raise NeedsDocker("it has several networks, or settings for one")
    (name,) = joined
    network = (networks.get(name) if name == "default" else networks[name]) or {}
    _require_only(network, {"internal", "driver"})
    if network.get("driver", "bridge") != "bridge" or not isinstance(network.get("internal", False), bool):
        raise NeedsDocker(f"the network {name} is not a plain bridge")
    return {"no-egress": True} if network.get("internal") else {}


def _hosts(section: dict[str, str] | list[str]) -> list[str]:
    pairs = (
        section.items()
        if isinstance(section, dict)
        else [re.split("[=:]", one, maxsplit=1) for one in section]
    )
    return [f"{ipaddress.ip_address(address)}\t{name}" for name, address in pairs]


def _bytes(size: str) -> int:
    """All of Compose's units are powers of 1,024."""
    match = re.fullmatch(r"(\d*\.?\d+) ?([kmgt]?)i?b?", size.lower())
    if not match:
        raise NeedsDocker(f"{size!r} is not a size such as 512m or 2g")
    return int(float(match[1]) * 1024 ** " kmgt".index(match[2] or " "))
