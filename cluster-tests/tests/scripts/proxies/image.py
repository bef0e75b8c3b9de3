"""Builds a container image from the host's static BusyBox, so that no registry is needed."""

import hashlib
import json
import os
import platform
import shutil
import subprocess
from pathlib import Path


def build(directory: Path, random_bytes: int = 0) -> str:
    """Returns the path of an archive in the format of `docker save`. It can have a file of random data."""
    root = directory / "root"
    for name in ("bin", "etc", "root", "tmp"):
        (root / name).mkdir(parents=True)
    busybox = shutil.copy(shutil.which("busybox") or "busybox", root / "bin")
    for applet in set(subprocess.check_output([busybox, "--list"], text=True).split()) - {"busybox"}:
        (root / "bin" / applet).symlink_to("busybox")
    # E2B's SDKs run every command with bash.
    (root / "bin/bash").write_text('#!/bin/sh\nexec sh "$@"\n')
    (root / "bin/bash").chmod(0o755)
    (root / "etc/passwd").write_text("root:x:0:0:root:/root:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\n")
    if random_bytes:
        (root / "random").write_bytes(os.urandom(random_bytes))

    saved = directory / "saved"
    saved.mkdir()
    layer = Path(shutil.make_archive(str(saved / "layer"), "tar", root))
    config = {
        "os": "linux",
        "architecture": "arm64" if platform.machine() == "aarch64" else "amd64",
        "config": {"Env": ["PATH=/bin"]},
        "rootfs": {
            "type": "layers",
            "diff_ids": ["sha256:" + hashlib.sha256(layer.read_bytes()).hexdigest()],
        },
    }
    (saved / "config.json").write_text(json.dumps(config))
    (saved / "manifest.json").write_text(json.dumps([{"Config": "config.json", "Layers": [layer.name]}]))
    return shutil.make_archive(str(directory / "busybox"), "tar", saved)
