"""Prints the crates that the program depends on, with their licenses and license files.

The arguments are Rust's names of the targets, by default those of Linux.
"""

import json
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
LICENSE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice)(?!.*\.(rs|py|sh)$)", re.IGNORECASE)
# One list serves the files of both architectures.
LINUX = ["x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu"]
HEADING = """\
Sandkeeper is built from the Rust standard library (MIT OR Apache-2.0) and these unmodified crates.
The source of each is at https://crates.io/crates/NAME/VERSION. Their license files follow the list.
The console includes xterm.js (MIT), from the npm packages @xterm/xterm and @xterm/addon-fit.
"""


def cargo(*arguments: str) -> str:
    return subprocess.check_output(["cargo", *arguments, "--locked"], cwd=ROOT, text=True)


def license_texts(crate: Path) -> Iterator[str]:
    """Includes subdirectories, which hold the licenses of bundled C libraries."""
    for path in sorted(crate.rglob("*")):
        if LICENSE_FILE.match(path.name) and path.is_file():
            yield path.read_text(encoding="utf-8", errors="replace").strip("\n")


def main() -> None:
    targets = [f"--target={target}" for target in sys.argv[1:] or LINUX]
    # `cargo metadata` alone would include the dependencies of tests and of other platforms.
    tree = cargo("tree", "--package=sandkeeper", "--edges=normal", "--prefix=none", *targets)
    used = {tuple(line.split()[:2]) for line in tree.splitlines()}
    users: defaultdict[str, set[str]] = defaultdict(set)
    print(HEADING)
    for crate in json.loads(cargo("metadata", "--format-version=1"))["packages"]:
        name, version = crate["name"], crate["version"]
        if crate["source"] is None or (name, f"v{version}") not in used:
            continue
        if not crate["license"]:
            sys.exit(f"error: {name} {version} declares no license")
        print(f"{name:32} {version:24} {crate['license']}")
        texts = list(license_texts(Path(crate["manifest_path"]).parent))
        authors = ", ".join(crate["authors"]) or crate["repository"] or "not named"
        for text in texts or [f"Published under {crate['license']} without a file. Authors: {authors}"]:
            users[text].add(f"{name} {version}")
    for text in license_texts(ROOT / "node/gateway/src/console/assets/xterm"):
        users[text].add("xterm.js")
    for text, crates in users.items():
        print("", "=" * 80, *sorted(crates), "-" * 80, text, sep="\n")


if __name__ == "__main__":
    main()
