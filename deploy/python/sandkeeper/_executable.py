"""Finds the program that was installed with this package."""

import sys
from importlib.metadata import distributions
from pathlib import Path

_NAME = "sandkeeper.exe" if sys.platform == "win32" else "sandkeeper"


def executable() -> Path:
    """Return the path of this package's `sandkeeper` program, which need not be on PATH.

    Raises `FileNotFoundError` if the program is missing.
    """
    site = Path(__file__).parent.parent
    # `pip install --target` moves the program here, and records a path that no longer holds.
    candidates = [site / "bin" / _NAME]
    for distribution in distributions(name="sandkeeper", path=[str(site)]):
        candidates += [site / file for file in distribution.files or [] if file.name == _NAME]
    for path in candidates:
        if path.is_file():
            return path.resolve()
    raise FileNotFoundError(f"the sandkeeper package in {site} has no program; reinstall it from a wheel")
