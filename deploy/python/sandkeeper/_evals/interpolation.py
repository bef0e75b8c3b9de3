"""Reads Compose files without Compose, as far as the result is certain to be the same."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any

import yaml

from .compose_files import Project

_VARIABLE = re.compile(r"\$(?:(\$)|([A-Za-z_]\w*)|\{([A-Za-z_]\w*)(?:(:?[-+?])([^${}]*))?\})?", re.ASCII)
# Compose takes these plain scalars for numbers or dates, and may print them differently: 3.10 becomes 3.1.
_REWRITTEN = re.compile(
    r"(?!(0|-?[1-9]\d{0,17}|-?(0|[1-9]\d{0,4})\.\d{0,3}[1-9])$)"
    r"([-+]?(0[xob][\da-f_]+|[\d_]*\.?[\d_]+\.?(e[-+]?\d+)?|\.inf|\.nan)$|\d{4}-\d\d?-\d)",
    re.IGNORECASE,
)
_QUOTED = re.compile(r"""'[^']*'|"[^"\\]*\"""")
_ENV_LINE = re.compile(r"([A-Za-z_]\w*)=((?:[^\s'\"$#\\]+(?: +[^\s'\"$#\\]+)*)?)", re.ASCII)


class NeedsDocker(Exception):
    """Only Docker runs the project faithfully. The message completes "because"."""


class Private(str):
    """Text that may have a credential, because it comes from outside the Compose files."""


class _Number(str):
    """A scalar that matches `_REWRITTEN`."""


class _Loader(yaml.SafeLoader):  # type: ignore[misc, unused-ignore]
    """Keeps scalars as text, except null and the booleans of YAML 1.2."""

    yaml_implicit_resolvers: dict[Any, Any] = {}  # type: ignore[misc, unused-ignore]


for _tag, _pattern in {
    "tag:yaml.org,2002:null": re.compile("(~|null|Null|NULL|)$"),
    "tag:yaml.org,2002:bool": re.compile("(true|True|TRUE|false|False|FALSE)$"),
    "tag:yaml.org,2002:merge": re.compile("<<$"),
    "!number": _REWRITTEN,
}.items():
    _Loader.add_implicit_resolver(_tag, _pattern, None)  # type: ignore[no-untyped-call, unused-ignore]
_Loader.add_constructor("!number", lambda _, node: _Number(node.value))


class Reader:
    """Interpolates a project's variables. `is_secret` tells which of the project's own are private."""

    def __init__(self, project: Project, is_secret: Callable[[str], bool]) -> None:
        self._directory = project.directory
        self._values: dict[str, str] = {name: Private(value) for name, value in os.environ.items()}
        for name, value in project.variables.items():
            self._values[name] = Private(value) if is_secret(name) else value
        dotenv = project.directory / ".env"
        self._dotenv = dotenv.read_text("utf-8", errors="replace") if dotenv.is_file() else ""

    def document(self, text: str) -> dict[str, Any]:
        """A Compose file without its own extensions and those of its services."""
        loaded = _without_extensions(yaml.load(text, _Loader))
        loaded["services"] = {name: _without_extensions(keys) for name, keys in loaded["services"].items()}
        document = self._interpolate(loaded)
        if not isinstance(document, dict):
            raise NeedsDocker("a Compose file is not a mapping")
        return document

    def variables(self, section: dict[str, Any] | list[str]) -> dict[str, str | None]:
        """Normalize `environment` or `args`. A name without a value gets that of this process, if any."""
        if isinstance(section, list):
            split = [(type(entry), *entry.partition("=")) for entry in section]
            section = {name: kind(value) if sign else None for kind, name, sign, value in split}
        variables = {}
        for name, value in section.items():
            if not isinstance(name, str) or not isinstance(value, (str, bool, type(None))):
                raise NeedsDocker(f"the variable {name} is not valid")
            if isinstance(value, _Number):
                raise NeedsDocker(f"the value of {name} is a number or a date without quotes")
            value = str(value).lower() if isinstance(value, bool) else value
            variables[str(name)] = self._lookup(name) if value is None else value
        return variables

    def env_files(self, names: str | list[str]) -> dict[str, str]:
        variables: dict[str, str] = {}
        for name in [names] if isinstance(names, str) else names:
            for line in Path(self._directory, name).read_text("utf-8").split("\n"):
                if match := _ENV_LINE.fullmatch(line):
                    variables[match[1]] = Private(match[2])
                elif line and not line.startswith("#"):
                    raise NeedsDocker(f"{name} has more than plain lines of KEY=VALUE")
        return variables

    def _interpolate(self, node: object) -> object:
        if isinstance(node, dict):
            return {key: self._interpolate(value) for key, value in node.items()}
        if isinstance(node, list):
            return [self._interpolate(value) for value in node]
        if not isinstance(node, str) or "$" not in node:
            return node
        values: list[str] = []

        def substitute(match: re.Match[str]) -> str:
            values.append(self._value(match))
            return values[-1]

        text = _VARIABLE.sub(substitute, node)
        return Private(text) if any(isinstance(value, Private) for value in values) else text

    def _value(self, match: re.Match[str]) -> str:
        escaped, bare, braced, operator, word = match.groups()
        if escaped:
            return "$"
        if not (bare or braced):
            raise NeedsDocker("a `$` begins neither a plain variable nor one with a literal default")
        value = self._lookup(bare or braced)
        if not operator:
            return value or ""
        is_set = bool(value) if operator.startswith(":") else value is not None
        if operator.endswith("+"):
            return word if is_set else ""
        if operator.endswith("?") and not is_set:
            raise NeedsDocker(f"the required variable {braced} is not set")
        return (value or "") if is_set else word

    def _lookup(self, name: str) -> str | None:
        if name not in self._values and (name in self._dotenv or name.startswith("COMPOSE_")):
            raise NeedsDocker(f"{name} may be set by .env or by Compose")
        return self._values.get(name)


def _without_extensions(section: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in section.items() if not key.startswith("x-")}


def words(command: str | list[str]) -> list[str]:
    """Split a command. Compose has its own rules for backslashes and for the operators of a shell."""
    if any(isinstance(word, Private) for word in [command, *command]):
        raise NeedsDocker("a command has the value of a variable, which others could read in the sandbox")
    if isinstance(command, list):
        if not all(type(word) is str for word in command):
            raise NeedsDocker("a command has a word that is not a string")
        return command
    if re.search(r"""[\\;&|<>`()'"]""", _QUOTED.sub("", command)):
        raise NeedsDocker("a command has a backslash or an operator of a shell; write it as a list")
    return shlex.split(command)
