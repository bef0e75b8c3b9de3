"""Installs the files that client.py has built for this machine, and tries what needs no cluster.

Usage: python client_check.py DIRECTORY
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

# Nothing listens there.
SERVERS = "--servers=127.0.0.1:1"
CONTEXTS = 'current = "old"\r\n[contexts.old]\r\nservers = ["a:1"]\r\n[contexts.new]\r\nservers = ["b:1"]\r\n'


def expect(code: int, text: str, *command: str | Path) -> str:
    ended = subprocess.run(command, capture_output=True, encoding="utf-8", timeout=300)
    if ended.returncode != code or text not in ended.stdout + ended.stderr:
        sys.exit(f"error: expected exit code {code} and {text!r}, but got {ended}")
    return ended.stdout


def check(*program: str | Path) -> None:
    print("Checking", *program, flush=True)
    expect(0, "Common commands", *program, "--help")
    json.loads(expect(0, "commit", *program, "version", "--client", "-ojson"))
    expect(1, "runs only on Linux", *program, "dev", "--demo")
    # This loads the system's root certificates.
    expect(3, "127.0.0.1:1", *program, "list", SERVERS, "--tls", "--deadline=1s")

    contexts = Path(os.environ["SANDKEEPER_CONTEXTS_FILE"])
    contexts.write_bytes(CONTEXTS.encode())
    expect(0, "", *program, "context", "use", "new")
    if 'current = "new"' not in contexts.read_text("utf-8"):
        sys.exit(f"error: {contexts} has not changed")

    context = contexts.with_name("context")
    context.mkdir(exist_ok=True)
    (context / "Dockerfile").write_bytes(b"FROM scratch\r\nCOPPY a b\r\n")
    expect(1, "line 2", *program, "image", "build", "--tag=a", SERVERS, "--namespace=a", context)


def main(artifacts: Path, work: Path) -> None:
    os.environ["SANDKEEPER_CONTEXTS_FILE"] = str(work / "contexts.toml")
    (archive,) = [*artifacts.glob("*.tar.gz"), *artifacts.glob("*.zip")]
    shutil.unpack_archive(archive, work / "archive")
    check(*work.glob("archive/*/bin/sandkeeper*"))

    (wheel,) = artifacts.glob("*.whl")
    expect(0, "", sys.executable, "-m", "venv", work / "venv")
    scripts = work / "venv" / ("Scripts" if sys.platform == "win32" else "bin")
    python = scripts / "python"
    expect(0, "", python, "-m", "pip", "install", "uv", f"{wheel}[harbor,inspect]")
    check(python, "-m", "sandkeeper")
    check(scripts / "uvx", f"--from={wheel}", "sandkeeper")
    adapters = "import asyncio, sandkeeper.harbor, sandkeeper.inspect_ai; from sandkeeper._evals import cli; "
    expect(0, "client only", python, "-c", f"{adapters}print(asyncio.run(cli.run('--version')).output)")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        main(Path(sys.argv[1]).absolute(), Path(directory))
