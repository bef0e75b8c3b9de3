"""Where the files of this machine are in a sandbox that runs Compose."""

from __future__ import annotations

from pathlib import Path, PurePath, PureWindowsPath
from typing import TypeVar

# The local file /a/b is ROOT/a/b. Paths that were relative therefore start with ROOT.
ROOT = "/var/lib/eval"
# Compose would split a path at a colon, so C:\a is ROOT/C/a, and \\host\share\a is ROOT/UNC/host/share/a.
_SHARES = "UNC"

_Local = TypeVar("_Local", bound=PurePath)


def in_sandbox(path: PurePath) -> str:
    """The place of an absolute local path."""
    text = path.as_posix()
    if not path.drive:
        return f"{ROOT}{text}"
    if path.drive.endswith(":"):
        return f"{ROOT}/{text.replace(':', '', 1)}"
    return f"{ROOT}/{_SHARES}{text[1:]}"


def local(text: str) -> str:
    """The local path for one that `in_sandbox` has returned. Any other text is unchanged."""
    return str(_local(text, Path)) if text.startswith(f"{ROOT}/") else text


def _local(text: str, kind: type[_Local]) -> _Local:
    rest = text.removeprefix(ROOT)
    if not issubclass(kind, PureWindowsPath):
        return kind(rest)
    drive, _, below = rest[1:].partition("/")
    return kind(f"//{below}" if drive == _SHARES else f"{drive}:/{below}")
