"""Usage: files.py create|create-overlay|describe DIRECTORY...

Creates and describes files with the properties that busybox can neither set nor show.
"""

import hashlib
import os
import stat
import struct
import sys
from pathlib import Path

# Tag, permissions and id: the owner, the user 1000, the group, the mask and others.
ACL_ENTRIES = [(1, 7, -1), (2, 5, 1000), (4, 5, -1), (16, 5, -1), (32, 0, -1)]
ACL = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in ACL_ENTRIES)


def create(top):
    (top / "shared").mkdir(parents=True)
    file = top / "shared/file"
    file.write_text("content")
    os.chown(file, 1000, 2000)
    file.chmod(0o6751)
    os.setxattr(file, "user.note", b"two\nlines\0")
    os.setxattr(top, "user.empty", b"")
    # The file is older than this, so it has not inherited it.
    os.setxattr(top / "shared", "system.posix_acl_default", ACL)
    (top / "shared/newer").touch()
    os.mkfifo(top / "fifo")
    (top / "symlink").symlink_to("a//b/" * 40)
    sparse = top / ("sparse" * 30)
    with sparse.open("wb") as out:
        for offset in (1 << 20, 5 << 30):
            out.seek(offset)
            out.write(b"data")
        out.truncate(20 << 30)
    for path in (file, top / "fifo", top / "symlink", sparse):
        os.link(path, top / f"link-to-{path.name}", follow_symlinks=False)
    os.utime(file, ns=(0, -1_500_000_001))


def create_overlay(top):
    (top / "opaque/.wh.directory").mkdir(parents=True)
    (top / "opaque/.wh..wh..opq").touch()
    os.mknod(top / "deleted", stat.S_IFCHR)
    os.setxattr(top / "opaque", "user.overlay.opaque", b"y")


def describe(top):
    for path in [top, *sorted(top.rglob("*"))]:
        found = path.lstat()
        facts = [path, oct(found.st_mode), found.st_uid, found.st_gid, found.st_mtime_ns, found.st_rdev]
        if path.is_symlink():
            facts += [found.st_nlink, os.readlink(path)]
        else:
            facts += [(name, os.getxattr(path, name)) for name in sorted(os.listxattr(path))]
        if stat.S_ISREG(found.st_mode):
            with path.open("rb") as file:
                data = b"".join(os.pread(file.fileno(), 2 << 20, offset) for offset in (0, 5 << 30))
            facts += [found.st_nlink, found.st_size, found.st_blocks >> 14, hashlib.sha256(data).hexdigest()]
        print(*facts)


for directory in sys.argv[2:]:
    {"create": create, "create-overlay": create_overlay, "describe": describe}[sys.argv[1]](Path(directory))
