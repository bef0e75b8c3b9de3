"""The kernel of each language, how its variables are set, and how it is seeded."""

import json
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Language:
    kernel: list[str]
    # Returns the statement that sets a variable, or removes it if the value is None.
    assign: Callable[[str, str | None], str]
    # Seeds the default random number generators again.
    seed: str


def _kernel(module: str, *arguments: str) -> list[str]:
    # No file in the working directory may hide a module that the kernel needs.
    launch = f"import sys; sys.path[0] = {str(Path(__file__).parents[1])!r}; import {__package__}.kernels"
    launch += f"; del sys.path[0]; import {__package__}.kernels.{module}"
    return [sys.executable, "-c", launch, *arguments, "-f", "{connection_file}"]


def _python(name: str, value: str | None) -> str:
    environ = "__import__('os').environ"
    return f"{environ}.pop({name!r}, None)" if value is None else f"{environ}[{name!r}] = {value!r}"


def _javascript(name: str, value: str | None) -> str:
    variable = f"process.env[{json.dumps(name)}]"
    return f"delete {variable};" if value is None else f"{variable} = {json.dumps(value)};"


def _bash(name: str, value: str | None) -> str:
    word = name if value is None else f"{name}={value}"
    quoted = word.replace("'", "'\\''")
    # A shell rejects some names. That must not end it under `set -e`.
    return f"{'unset -v' if value is None else 'export'} -- '{quoted}' || :"


_SEED_PYTHON = """(lambda loaded: [
    loaded[name].seed() for name in ("random", "numpy.random", "torch") if name in loaded
])(__import__("sys").modules)"""
# V8's generator cannot be seeded again.
_SEED_NODE = (
    "Math.random = () => Number(require('crypto').randomBytes(8).readBigUInt64LE() >> 11n) / 2 ** 53;"
)

LANGUAGES = {
    "python": Language(_kernel("python"), _python, _SEED_PYTHON),
    "javascript": Language(_kernel("node"), _javascript, _SEED_NODE),
    "typescript": Language(_kernel("node", "--NodeKernel.typescript=True"), _javascript, _SEED_NODE),
    "bash": Language(_kernel("bash"), _bash, "RANDOM=${SRANDOM:-$(date +%N)}"),
}


def canonical(name: str | None) -> str:
    name = (name or "python").strip().lower()
    return {"js": "javascript", "ts": "typescript"}.get(name, name)
