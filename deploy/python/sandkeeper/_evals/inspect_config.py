"""Reads the configuration of an Inspect sandbox, with the defaults of Inspect's Docker provider."""

from __future__ import annotations

import json
from pathlib import Path

import yaml
from inspect_ai.util import ComposeConfig, is_dockerfile

from .compose_files import Project

_BASIC_KEYS = {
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
    text = path.read_text("utf-8")
    named = {f"SAMPLE_METADATA_{key.replace(' ', '_').upper()}": value for key, value in metadata.items()}
    return Project(path.parent, [text], {name: str(value) for name, value in named.items() if name in text})


def _idle_service(directory: Path, **keys: object) -> Project:
    service = {"command": "tail -f /dev/null", "init": True, "network_mode": "none", **keys}
    return Project(directory, [json.dumps({"services": {"default": service}})], {})


def default_service(project: Project) -> str:
    document = yaml.load(project.documents[0], yaml.BaseLoader)
    try:
        services = document["services"]
        marked = [name for name in services if services[name].get("x-default", "").lower() == "true"]
    except (AttributeError, KeyError, TypeError):
        raise ValueError(f"the Compose file in {project.directory} has no valid `services`") from None
    return str(marked[0]) if marked else "default"


def is_basic(project: Project) -> bool:
    """Whether the project is one service that runs without Docker even if a template is chosen."""
    (text,) = project.documents
    try:
        document = yaml.safe_load(text)
        document.pop("version", None)
        config = ComposeConfig.model_validate(document).model_dump(by_alias=True, exclude_none=True)
        (service,) = config["services"].values()
    except (ValueError, yaml.YAMLError):
        return False
    env = service.get("environment", [])
    return (
        all(key in _BASIC_KEYS or key.startswith("x-") for key in service)
        and "networks" not in config
        and "reservations" not in service.get("deploy", {}).get("resources", {})
        and "$" not in json.dumps(service, default=str)
        and (None not in env.values() if isinstance(env, dict) else all("=" in entry for entry in env))
    )
