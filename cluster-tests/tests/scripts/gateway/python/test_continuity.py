"""Users' work continues while `gateway::faults` stops, kills and cuts off control nodes and agents.

Nothing here retries. The agents a0 and a1 run containers, and a2 runs processes.
"""

import functools
import hashlib
import json
import os
import shutil
import socket
import socketserver
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from subprocess import PIPE

import e2b_code_interpreter
import httpx
import pytest
from continuity_harness import OPERATION_SECONDS, Run, Workload, schedule
from e2b import Sandbox, SandboxQuery
from sandbox_helpers import cli
from websockets.sync.client import connect

FAULTS = int(os.environ.get("SANDKEEPER_TEST_FAULTS", "100"))
BINARY = os.environ["SANDKEEPER_TEST_BINARY"]
GATEWAY = httpx.URL(os.environ["E2B_API_URL"])
KEY = {"x-api-key": os.environ["E2B_API_KEY"]}
SSH = os.environ["SSH_COMMAND"]
WORK = Path(os.environ["WORK_DIR"])
HERE = Path(__file__).parent
# The test has a network namespace of its own, so these are free.
HTTP, WEBSOCKET, JOB_REPORTS, INTERPRETER = 8000, 8001, 8002, 49999
LIFETIME = 3600
job_runs: list[int] = []


class JobReport(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        job_runs.append(int(self.rfile.readline()))


def sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


@contextmanager
def spawn(*command: str | Path) -> Iterator[subprocess.Popen[str]]:
    """Kills the program at the end of the block. An error includes what the program has reported."""
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, stderr=PIPE, text=True, bufsize=1) as child:
        try:
            yield child
        except Exception as error:
            child.kill()
            with suppress(BrokenPipeError):
                child.stdin.close()
            raise RuntimeError(f"{child.stderr.read()[-500:]} (code {child.wait()}): {error}") from error
        child.kill()


def call(*command: str | Path) -> str:
    ended = subprocess.run(command, capture_output=True, text=True, timeout=OPERATION_SECONDS)
    assert ended.returncode == 0, ended.stderr[-700:]
    return ended.stdout


def run_job(**job: object) -> str:
    url = GATEWAY.join("/sandbox/reserve?wait=true")
    response = httpx.post(url, json=job, headers=KEY, timeout=OPERATION_SECONDS, trust_env=False)
    result = response.json()
    assert (result.get("status"), result.get("exit_code")) == ("exited", 0), response.text
    return result["stdout"]


def echo(work: Workload, send: Callable[[str], object], receive: Callable[[], str]) -> None:
    """Sends random lines until the end of the run, and expects each of them back."""
    with work.in_flight():
        while not work.stopping.wait(0.2):
            sent, received = os.urandom(2048).hex() + "\n", ""
            send(sent)
            while not received.endswith("\n"):
                piece = receive()
                assert piece, "the stream has ended"
                received += piece
            assert sha256(received.encode()) == sha256(sent.encode()), f"{len(received)} of {len(sent)} bytes"
            work.advance()


def programs(work: Workload) -> None:
    data, metadata = os.urandom(256 << 10), {"program": str(work.number)}
    with work.in_flight(), Sandbox.create("base", metadata=metadata) as box:
        box.files.write("data", data)
        output = box.commands.run("echo ran >>runs; sha256sum data; sleep 0.5; seq 5000").stdout
        assert output.split() == [sha256(data), "data", *map(str, range(1, 5001))]
        assert sha256(box.files.read("data", format="bytes")) == sha256(data)
        assert box.files.read("runs") == "ran\n"
        created = Sandbox.list(SandboxQuery(metadata=metadata)).next_items()
        assert [info.sandbox_id for info in created] == [box.sandbox_id]


@functools.cache
def interpreter() -> e2b_code_interpreter.Sandbox:
    box = e2b_code_interpreter.Sandbox.create(timeout=LIFETIME)
    assert box.run_code("import time; runs = []").error is None
    return box


def cells(work: Workload) -> None:
    text = os.urandom(2048).hex()
    code = f"runs.append({work.number}); print('{text}', flush=True); time.sleep(0.5)"
    with work.in_flight():
        cell = interpreter().run_code(f"{code}; runs.count({work.number})")
    assert (cell.error, cell.text, "".join(cell.logs.stdout)) == (None, "1", text + "\n")


def command_stream(work: Workload) -> None:
    with Sandbox.create("pinned", timeout=LIFETIME) as box:
        cat = box.commands.run("echo ran >>runs; exec cat", background=True, stdin=True, timeout=0)
        output = iter(cat)
        echo(work, cat.send_stdin, lambda: next(output)[0])
        cat.close_stdin()
        assert list(output) == []
        assert cat.wait().exit_code == 0
        assert box.files.read("runs") == "ran\n"


def ssh_session(work: Workload) -> None:
    runs = WORK / f"ssh-{work.number}"
    with spawn(*SSH.split(), "127.0.0.1", f"echo ran >>{runs}; cat; exit 7") as ssh:
        echo(work, ssh.stdin.write, ssh.stdout.readline)
        ssh.stdin.close()
        assert (ssh.stdout.read(), ssh.wait(), runs.read_text()) == ("", 7, "ran\n")


def rsync(work: Workload) -> None:
    sent, remote, returned = WORK / "sent", f"127.0.0.1:{WORK}/remote", WORK / "returned"
    sent.write_bytes(os.urandom(1 << 20))
    for source, target in [(sent, remote), (remote, returned)]:
        with work.in_flight():
            call("rsync", "--ignore-times", "--whole-file", "--bwlimit=192", "-e", SSH, source, target)
    assert sha256(returned.read_bytes()) == sha256(sent.read_bytes())


def websocket(work: Workload) -> None:
    web = json.loads(call(BINARY, "get", "web", "-o", "json"))["sandbox"]["sandbox_id"]
    url = f"ws://{WEBSOCKET}-{web}.{os.environ['E2B_DOMAIN']}/"
    gateway = socket.create_connection((GATEWAY.host, GATEWAY.port))
    # The library's pings time out after 20 s, which the loss of quorum exceeds.
    with connect(url, sock=gateway, additional_headers=KEY, open_timeout=60, ping_interval=None) as preview:
        # The application first describes the request.
        preview.recv()
        echo(work, preview.send, preview.recv)


def jobs(work: Workload) -> None:
    text = os.urandom(16 << 10).hex()
    command = f"echo {work.number} | nc 127.0.0.1 {JOB_REPORTS}; sleep 3; sha256sum"
    with work.in_flight():
        output = run_job(template="pinned", network="host", command=command, stdin=text)
    assert (output, job_runs.count(work.number)) == (f"{sha256(text.encode())}  -\n", 1)


def builds(work: Workload) -> None:
    """An interrupted step may run again, but the image has its effect once."""
    context, data, tag = WORK / "context", os.urandom(256 << 10), f"built:{work.number}"
    context.mkdir(exist_ok=True)
    (context / "data").write_bytes(data)
    steps = "".join(f"RUN echo {step} >>/steps; sleep 4\n" for step in "abc")
    (context / "Dockerfile").write_text(f"FROM {os.environ['BUILD_BASE']}\nCOPY data /\n{steps}")
    with work.in_flight():
        call(BINARY, "image", "build", "--deadline=5m", "--agent-label=name=a0", "-t", tag, context)
    assert run_job(image=tag, command="cat /steps; sha256sum /data") == f"a\nb\nc\n{sha256(data)}  /data\n"


def download(work: Workload) -> None:
    """The Rust test checks that the server got one request, with the header."""
    command = [BINARY, "exec", "downloader", "--", "curl", "-fsSN", "https://api.test/digests"]
    with spawn(*command) as curl, work.in_flight():
        for number in count():
            assert curl.stdout.readline() == sha256(str(number).encode()) * 16 + "\n", f"line {number}"
            work.advance()
            if work.stopping.is_set():
                return


def start_servers() -> None:
    """The code interpreter's server runs as a process, because its image takes minutes to build."""
    shutil.copytree(HERE.parents[4] / "node/templates/src/builtin/interpreter", WORK / "interpreter")
    serve = "import interpreter.contexts as c; c.DEFAULT_CWD = '.'; import interpreter.__main__"
    flags = f"--pool processes --port {INTERPRETER} --ready-tcp {INTERPRETER}"
    flags += "".join(f" -e {name}={WORK}" for name in ["PYTHONPATH", "TMPDIR", "IPYTHONDIR"])
    cli("template", "create", "code-interpreter-v1", *flags.split(), "--", sys.executable, "-c", serve)
    interpreter()

    flags = f"--pool processes --mode strong --port {HTTP} --port {WEBSOCKET} --ready-tcp {HTTP}"
    app = [sys.executable, str(HERE / "preview_app.py"), str(HTTP), str(WEBSOCKET)]
    cli("create", "web", *flags.split(), "--", *app)

    reports = socketserver.TCPServer(("127.0.0.1", JOB_REPORTS), JobReport)
    threading.Thread(target=reports.serve_forever, daemon=True).start()


def test_no_client_sees_an_error():
    start_servers()
    run = Run(
        [
            Workload(programs, {"a0", "a1"}),
            Workload(cells, {"a2"}),
            Workload(rsync, {"a2"}),
            Workload(jobs, {"a0"}),
            Workload(builds, {"a0"}),
            Workload(command_stream, {"a0"}, is_stream=True),
            Workload(download, {"a0"}, is_stream=True),
            Workload(ssh_session, {"a2"}, is_stream=True),
            Workload(websocket, {"a2"}, is_stream=True),
        ]
    )
    run.run(schedule(FAULTS))
    if run.errors:
        pytest.fail("\n".join(run.errors), pytrace=False)
    assert len(set(job_runs)) == len(job_runs), "a job ran again after its result"
