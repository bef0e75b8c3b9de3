"""Packages the program for Windows, and checks the files and the adapters' paths.

Usage: release.py PROGRAM OUTPUT
"""

import subprocess
import sys
from pathlib import Path, PureWindowsPath
from zipfile import ZipFile

DEPLOY = Path(__file__).parents[4] / "deploy"
program, output = map(Path, sys.argv[1:])

flags = ["--system=windows-x86_64", f"--binary={program}", f"--output={output}"]
subprocess.check_call([sys.executable, DEPLOY / "packaging/client.py", *flags])
subprocess.check_call(["sha256sum", "--check", "SHA256SUMS"], cwd=output)
for pattern, place in [
    ("*-windows-x86_64.zip", "/bin/"),
    ("*-py3-none-win_amd64.whl", ".data/scripts/"),
]:
    (path,) = output.glob(pattern)
    with ZipFile(path) as archive:
        (name,) = [
            name
            for name in archive.namelist()
            if name.endswith(f"{place}sandkeeper.exe")
        ]
        assert archive.read(name) == program.read_bytes()
        (name,) = [
            name for name in archive.namelist() if name.endswith("/THIRD-PARTY.txt")
        ]
        notices = archive.read(name)
        assert b"winapi-util" in notices and b"openraft" not in notices

sys.dont_write_bytecode = True
sys.path.insert(0, str(DEPLOY / "python"))
from sandkeeper._evals import paths

for text, place in [
    (r"C:\a b\c", "/C/a b/c"),
    (r"\\host\share\a", "/UNC/host/share/a"),
]:
    assert paths.in_sandbox(PureWindowsPath(text)) == paths.ROOT + place
    assert str(paths._local(paths.ROOT + place, PureWindowsPath)) == text
assert paths.local(paths.in_sandbox(Path("/a/b"))) == "/a/b"
