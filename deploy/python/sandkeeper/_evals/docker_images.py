"""Gives the Docker of a sandbox the cluster's images.

An agent unpacks an image once, and mounts it in each trial's sandbox. Docker gets the image's configuration
with a placeholder layer, and the files are copied into that layer. Nothing is transferred, decompressed or
hashed. Where that does not work, the image is exported and loaded.
"""

from __future__ import annotations

import hashlib
import json
import logging
import tarfile
import tempfile
from collections.abc import Iterable
from io import BytesIO
from pathlib import Path, PurePosixPath
from typing import Any

from . import cli, images
from .cache import Cache
from .compose_files import template
from .sandbox import Sandbox

_MAX_MOUNTS = 8
_TIMEOUT = 1800
_SOCKETS = (PurePosixPath("/run/docker.sock"), PurePosixPath("/var/run/docker.sock"))
# The only file of a placeholder layer. It is removed, so `docker save` fails instead of saving no files.
_PLACEHOLDER = ".placeholder"
# Loads a placeholder, fills it from the directory $1, and prints its ID.
_FILL = f"""
[ -d "$1" ] || {{ echo "it is not mounted" >&2; exit 1; }}
loaded=$(docker load --quiet) || exit
id=${{loaded##* }}
format='{{{{.GraphDriver.Name}}}} {{{{.GraphDriver.Data.UpperDir}}}}'
set -- "$1" $(docker image inspect --format "$format" "$id")
# With --userns-remap, the layer does not belong to root.
if [ "$2" != overlay2 ] || [ ! -O "$3/{_PLACEHOLDER}" ]; then
  echo "Docker does not use plain overlay2" >&2
elif rm "$3/{_PLACEHOLDER}" && cp -aT "$1" "$3"; then
  exec echo "$id"
fi
docker image rm "$id" >/dev/null
exit 1
"""

_logger = logging.getLogger(__name__)


async def mounts(wanted: Iterable[str], services: Iterable[dict[str, Any]], cache: Cache) -> dict[str, str]:
    """The path at which the sandbox should mount each image. Images without one are loaded."""
    if any(map(_uses_docker, services)) or not await _template_can_mount(cache):
        return {}
    return {image: f"/mnt/eval-images/{index}" for index, image in zip(range(_MAX_MOUNTS), wanted)}


def _uses_docker(service: dict[str, Any]) -> bool:
    """Such a service may save or push the images, so it needs their real layers."""
    sources = [PurePosixPath(mount.get("source", "")) for mount in service.get("volumes", [])]
    mounts_socket = any(socket.is_relative_to(source) for source in sources for socket in _SOCKETS)
    return mounts_socket or bool(service.get("use_api_socket"))


async def _template_can_mount(cache: Cache) -> bool:
    """A sandbox's mounts would replace those of its template."""

    async def read() -> str:
        found = await cli.run("template", "get", "-ojson", cli.DEADLINE, template())
        return found.check(f"read the template {template()}")

    spec = json.loads(await cache.get(("template", template()), read))["template"]["spec"]
    return not spec.get("options", {}).get("mount_images")


async def add(sandbox: Sandbox, image: str, path: str | None, cache: Cache) -> str:
    """Add a cluster image, which may be mounted at `path`. Return its name in Docker."""
    if path:
        archive = _placeholder(image, await images.config(cache, image))
        command = ["sh", "-c", _FILL, "sh", path]
        filled = await sandbox.exec(command, user="0", timeout=_TIMEOUT, stdin=archive)
        if filled.code == 0:
            return filled.output.strip()
        _logger.info("cannot copy %s into Docker, so it is loaded: %s", image, filled.errors.strip())
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory, "image.tar")
        (await cli.run("image", "export", image, str(file))).check(f"export {image}")
        with file.open("rb") as stdin:
            loaded = await sandbox.exec(
                ["docker", "load", "--quiet"], user="0", timeout=_TIMEOUT, stdin=stdin
            )
    return loaded.check(f"load {image}").split()[-1]


def _placeholder(image: str, config: dict[str, Any]) -> bytes:
    """An archive for `docker load` with this configuration, and one layer that no other image has."""
    layer = _tar({_PLACEHOLDER: image.encode()})
    rootfs = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]}
    return _tar(
        {
            "layer.tar": layer,
            "config.json": json.dumps({**config, "rootfs": rootfs, "history": []}).encode(),
            "manifest.json": json.dumps([{"Config": "config.json", "Layers": ["layer.tar"]}]).encode(),
        }
    )


def _tar(files: dict[str, bytes]) -> bytes:
    buffer = BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            archive.addfile(entry, BytesIO(content))
    return buffer.getvalue()
