"""Builds the archive and the wheel for the Mac or Windows machine that runs it. It publishes nothing."""

import argparse
import hashlib
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
MACOS = "11.0"


@dataclass(frozen=True)
class System:
    rust_target: str
    wheel_tag: str
    program: str = "sandkeeper"
    archive_format: str = "gztar"


SYSTEMS = {
    "macos-arm64": System("aarch64-apple-darwin", f"macosx_{MACOS.replace('.', '_')}_arm64"),
    "macos-x86_64": System("x86_64-apple-darwin", f"macosx_{MACOS.replace('.', '_')}_x86_64"),
    "windows-x86_64": System("x86_64-pc-windows-msvc", "win_amd64", "sandkeeper.exe", "zip"),
}


def this_system() -> str:
    name = {"darwin": "macos", "win32": "windows"}.get(sys.platform, sys.platform)
    return f"{name}-{platform.machine().lower().replace('amd64', 'x86_64')}"


def output_of(*command: str | Path) -> bytes:
    return subprocess.check_output(command, cwd=ROOT)


def compile_program(system: System) -> Path:
    variables = {
        "MACOSX_DEPLOYMENT_TARGET": MACOS,
        # Otherwise the program would need Microsoft's redistributable.
        "CARGO_TARGET_X86_64_PC_WINDOWS_MSVC_RUSTFLAGS": "-Ctarget-feature=+crt-static",
    }
    target = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
    command = ["cargo", "build", "--profile=dist", "--locked", "--package=sandkeeper", "--bin=sandkeeper"]
    subprocess.check_call([*command, f"--target={system.rust_target}"], cwd=ROOT, env=os.environ | variables)
    return target / system.rust_target / "dist" / system.program


def product_version() -> str:
    lines = (ROOT / "node/sandkeeper/Cargo.toml").read_text("utf-8").splitlines()
    return next(line for line in lines if line.startswith("version = ")).split('"')[1]


def stage(directory: Path, system: System, program: Path, notices: bytes) -> None:
    """Add what both the archive and the wheel have."""
    (directory / "bin").mkdir(parents=True)
    shutil.copy(program, directory / "bin" / system.program)
    shutil.copy(ROOT / "LICENSE", directory)
    (directory / "THIRD-PARTY.txt").write_bytes(notices)


def package(name: str, program: Path, output: Path, work: Path) -> None:
    system = SYSTEMS[name]
    version = product_version()
    notices = output_of(sys.executable, "-Xutf8", ROOT / "deploy/packaging/notices.py", system.rust_target)

    top = f"sandkeeper-{version}-{name}"
    stage(work / top, system, program, notices)
    shutil.make_archive(str(output / top), system.archive_format, work, top)

    shutil.copytree(ROOT / "deploy/python", work / "python")
    stage(work / "python", system, program, notices)
    command = [sys.executable, "-m", "pip", "wheel", "--quiet", "--disable-pip-version-check", "--no-deps"]
    variables = {"WHEEL_VERSION": version, "WHEEL_PLATFORM": system.wheel_tag}
    subprocess.check_call([*command, f"--wheel-dir={output}", work / "python"], env=os.environ | variables)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--system", choices=SYSTEMS, default=this_system(), help="default: this machine")
    parser.add_argument("--binary", type=Path, help="package this build instead of compiling one")
    parser.add_argument(
        "--output", type=Path, default=ROOT / "target/artifacts", help="a new or empty directory"
    )
    arguments = parser.parse_args()
    if arguments.system not in SYSTEMS:
        parser.error(f"there are no such files for {arguments.system}; on Linux, run deploy/release")
    output: Path = arguments.output.absolute()
    output.mkdir(parents=True, exist_ok=True)
    if any(output.iterdir()):
        parser.error(f"{output} is not empty; remove it, or choose another --output")

    program = arguments.binary or compile_program(SYSTEMS[arguments.system])
    with tempfile.TemporaryDirectory() as work:
        package(arguments.system, program, output, Path(work))
    files = sorted(output.iterdir())
    sums = "".join(f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files)
    (output / "SHA256SUMS").write_bytes(sums.encode())
    print(*files, sep="\n")


if __name__ == "__main__":
    main()
