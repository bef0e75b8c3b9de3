#!/usr/bin/env python3
"""describe.py BASE IMAGE: prints how one OCI archive differs from another, one fact a line."""

import io
import json
import posixpath
import subprocess
import sys
import tarfile

# BuildKit leaves these mount points in its images.
MOUNT_POINTS = ("/dev", "/proc", "/sys")
# It matters only on Windows.
IGNORED_SETTING = "ArgsEscaped"


def read(archive: tarfile.TarFile, member: str | tarfile.TarInfo) -> bytes:
    file = archive.extractfile(member)
    assert file is not None
    return file.read()


def describe(layer: tarfile.TarFile, entry: tarfile.TarInfo) -> str:
    if entry.isfile():
        content = read(layer, entry)
        # Programs and archives differ between hosts.
        kind = (
            "binary"
            if b"\0" in content or not content.isascii()
            else json.dumps(content.decode())
        )
    elif entry.linkname:
        kind = f"-> {entry.linkname}" if entry.issym() else f"same as {entry.linkname}"
    else:
        kind = "directory" if entry.isdir() else f"type {entry.type.decode()}"
    names = [
        name for name in entry.pax_headers if "xattr" in name and not entry.islnk()
    ]
    return " ".join([f"{entry.mode & 0o7777:o} {entry.uid}:{entry.gid} {kind}", *names])


def apply(files: dict[str, str], blob: bytes) -> None:
    if blob.startswith(b"\x28\xb5\x2f\xfd"):
        blob = subprocess.check_output(["zstd", "-d"], input=blob)
    added = {}
    with tarfile.open(fileobj=io.BytesIO(blob)) as layer:
        for entry in layer:
            path = posixpath.normpath("/" + entry.name)
            hidden = path.removesuffix("/.wh..wh..opq").replace("/.wh.", "/")
            if not entry.isdir():
                for old in [old for old in files if f"{old}/".startswith(f"{hidden}/")]:
                    del files[old]
            if hidden == path and path not in MOUNT_POINTS:
                added[path] = describe(layer, entry)
    files.update(added)


def facts(path: str) -> dict[str, str]:
    found: dict[str, str] = {}
    with tarfile.open(path) as archive:

        def blob(descriptor: dict[str, str]) -> bytes:
            return read(archive, "blobs/" + descriptor["digest"].replace(":", "/"))

        manifest = json.loads(
            blob(json.loads(read(archive, "index.json"))["manifests"][0])
        )
        for layer in manifest["layers"]:
            apply(found, blob(layer))
        document = json.loads(blob(manifest["config"]))
    for name, value in {**document["config"], "author": document.get("author")}.items():
        if value and name != IGNORED_SETTING:
            found[name] = json.dumps(value, sort_keys=True)
    # Only a time that the Dockerfile sets is the same in every build.
    if document.get("created", "").startswith("2001"):
        found["created"] = document["created"]
    return found


base, image = map(facts, sys.argv[1:])
for key in sorted(base.keys() | image.keys()):
    parent = posixpath.dirname(key)
    if base.get(key) != image.get(key) and (
        key in image or parent in image or parent not in base
    ):
        print(key, image.get(key, "is absent"))
