"""Turns Compose files into their canonical model, with the real Compose in a short-lived sandbox."""

from __future__ import annotations

import json
import os
import re
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from string import Template
from typing import Any

import yaml

from .cache import Cache
from .paths import in_sandbox, local
from .sandbox import Sandbox

TEMPLATE_VARIABLE = "SANDKEEPER_EVAL_DOCKER_TEMPLATE"
_YAML = (".yaml", ".yml", ".json")
_KEYS_WITH_FILES = {"env_file", "extends", "include", "label_file"}


def template() -> str:
    """The template that has Docker."""
    return os.environ.get(TEMPLATE_VARIABLE, "docker")


@dataclass(frozen=True)
class Project:
    # The absolute path at which relative paths start.
    directory: Path
    # The texts of the Compose files. Later ones override earlier ones.
    documents: list[str]
    # For interpolation, in addition to the variables of this process.
    variables: dict[str, str]

    async def model(self, cache: Cache, framework: str) -> dict[str, Any]:
        """The output of `docker compose config`, in which `$` is escaped."""
        return dict(json.loads(await cache.get(repr(self), lambda: self._resolve(framework))))

    async def _resolve(self, framework: str) -> str:
        files = {self.directory / f".compose-{i}.yaml": text for i, text in enumerate(self.documents)}
        command = ["docker", "compose", "--project-name=eval"]
        command += [f"--file={in_sandbox(file)}" for file in files]
        for text in self.documents:
            self._add_named_files(files, self.directory, text)
        used = {name for path, text in files.items() for name in _variables(_parse(path, text))} - {"PATH"}
        env = {name: value for name, value in {**os.environ, **self.variables}.items() if name in used}

        sandbox = Sandbox(framework, "compose-config")
        try:
            await sandbox.start({"template": template()})
            copied = await sandbox.exec(["tar", "-xC", "/"], stdin=_archive(files), user="0", timeout=300)
            copied.check("copy the Compose files")
            command += ["config", "--format=json"]
            # The output has the values of all variables.
            result = await sandbox.exec(command, env=env, user="0", timeout=300, record_stdout=False)
            return result.check(f"read the Compose files of {self.directory}")
        finally:
            await sandbox.terminate()

    def _add_named_files(self, files: dict[Path, str], directory: Path, document: str) -> None:
        """Add what Compose reads besides the document. The whole directory may be large."""
        for name in [".env", *_file_names(yaml.load(document, yaml.BaseLoader))]:
            name = local(Template(name).safe_substitute({**os.environ, **self.variables}))
            path = Path(os.path.normpath(directory / name))
            if path not in files and path.is_file():
                files[path] = path.read_text("utf-8")
                if path.suffix in _YAML:
                    self._add_named_files(files, path.parent, files[path])


def _file_names(node: object, selected: bool = False) -> Iterator[str]:
    if isinstance(node, dict):
        for key, value in node.items():
            yield from _file_names(value, selected or key in _KEYS_WITH_FILES)
    elif isinstance(node, list):
        for value in node:
            yield from _file_names(value, selected)
    elif selected:
        yield str(node)


def _parse(path: Path, text: str) -> object:
    if path.suffix in _YAML:
        return yaml.load(text, yaml.BaseLoader)
    return {"environment": [line for line in text.splitlines() if not line.startswith("#")]}


def _variables(node: object, inherits: bool = False) -> Iterator[str]:
    """The names that are interpolated, and those that are listed without a value."""
    if isinstance(node, dict):
        for key, value in node.items():
            if inherits and value in ("", "null", "~"):
                yield key
            yield from _variables(value, key in ("environment", "args") or (inherits and key == "<<"))
    elif isinstance(node, list):
        for value in node:
            yield from _variables(value, inherits)
    elif isinstance(node, str):
        yield from re.findall(r"\$\{?(\w+)", node.replace("$$", ""))
        if inherits:
            yield node


def _archive(files: dict[Path, str]) -> bytes:
    buffer = BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for path, text in files.items():
            entry = tarfile.TarInfo(f".{in_sandbox(path)}")
            entry.size = len(text.encode())
            archive.addfile(entry, BytesIO(text.encode()))
    return buffer.getvalue()
