"""Builds images on the cluster, and reads their configuration. An image is named by NAME@DIGEST."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import Any

from . import cli
from .cache import Cache
from .sandbox import slug

# The flag for each key of Compose's `build`.
_FLAGS = {
    "additional_contexts": "build-context",
    "extra_hosts": "add-host",
    "labels": "label",
    "no_cache": "no-cache",
    "platforms": "platform",
    "pull": "pull",
    "shm_size": "shm-size",
    "target": "target",
}
_OTHERS = {"args", "context", "dockerfile", "dockerfile_inline", "network"}
_WITHOUT_EFFECT = {"cache_from", "cache_to", "tags"}


async def build(cache: Cache, name: str, section: dict[str, Any]) -> str:
    """Build what the section `build` of a Compose service describes."""
    known = {*_FLAGS, *_OTHERS, *_WITHOUT_EFFECT}
    if unknown := [key for key in section if key not in known and not key.startswith("x-")]:
        raise ValueError(f"cannot build {name}: build.{unknown[0]} is not supported; use a prebuilt image")
    context, inline = section["context"], section.get("dockerfile_inline", "")
    file = section.get("dockerfile", "Dockerfile")
    flags = [f"--file={'-' if inline else Path(context, file) if Path(context).anchor else file}"]
    flags += cli.flags({flag: section.get(key) for key, flag in _FLAGS.items()})
    # A task cannot ask for the network of the agent's host.
    flags += ["--network=none"] if section.get("network") == "none" else []
    variables = cli.Variables()
    variables.add_inherited("build-arg", section.get("args"))
    return await _build(cache, name, (*flags, *variables.flags, "--", context), inline, variables.values)


async def fetch(cache: Cache, image: str) -> str:
    """Store an image in the cluster, so that it can be mounted and exported."""
    return await _build(cache, image, ("-",), f"FROM {image}\n", {})


async def config(cache: Cache, image: str) -> dict[str, Any]:
    """The OCI configuration of a cluster image."""

    async def read() -> str:
        return (await cli.run("image", "get", "--config", cli.DEADLINE, image)).check(f"read {image}")

    return dict(json.loads(await cache.get(("config", image), read)))


async def _build(
    cache: Cache, name: str, arguments: tuple[str, ...], dockerfile: str, env: dict[str, str]
) -> str:
    # A later run replaces the image, instead of adding one.
    tag = hashlib.sha256(repr((arguments, dockerfile, *env.items())).encode()).hexdigest()[:16]
    command = ["image", "build", "--quiet", f"--tag=eval/{slug(name)}:{tag}", *arguments]

    async def run() -> str:
        built = await cli.run(*command, env=env, stdin=dockerfile.encode(), cleans_up=True)
        return built.check(f"build {name}").strip()

    return await cache.get(tag, run)
