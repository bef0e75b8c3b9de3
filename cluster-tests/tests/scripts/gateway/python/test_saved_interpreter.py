"""`code-interpreter-v1` with `--save-memory` on two agents, through E2B's SDK."""

import json
from pathlib import Path

import pytest
from e2b import Template
from e2b_code_interpreter import Sandbox
from sandbox_helpers import cli, describe, eventually

TEMPLATE = "saved"
CAP_SYS_RESOURCE = 1 << 24
CAPABILITIES = int(Path("/proc/self/status").read_text().split("CapEff:")[1].split()[0], 16)
# Without that capability, CRIU cannot read the limits of other users' processes.
USER = "user" if CAPABILITIES & CAP_SYS_RESOURCE else "root"
STATE = """
import numpy as np, os, pandas as pd, random, socket, urllib.request
frame = pd.DataFrame({"x": np.arange(200 << 17)})
random.seed(1), np.random.seed(1)
import ctypes
libc = ctypes.CDLL(None)
watch = libc.inotify_init()
libc.inotify_add_watch(watch, b"/home/user", 0x100)
def serves(): return urllib.request.urlopen("http://127.0.0.1:8000").status
"""
IDENTITY = """
with socket.socket(type=socket.SOCK_DGRAM) as probe:
    probe.connect(("203.0.113.2", 53))
    print(socket.gethostname(), os.environ["SANDKEEPER_SANDBOX_ID"], probe.getsockname()[0])
print(random.random(), np.random.rand())
"""


def text(box, code):
    cell = box.run_code(code, timeout=300)
    assert cell.error is None
    return cell.text or "".join(cell.logs.stdout)


def allocated_slots():
    agents = json.loads(cli("agents", "list", "-o", "json"))["agents"]
    return sum(int(agent["allocated"].get("slots", 0)) for agent in agents)


def has_golden_instance():
    return '"memory_snapshot": "ready"' in cli("template", "get", TEMPLATE, "-o", "json")


@pytest.fixture(scope="module", autouse=True)
def golden():
    Template.build(Template().from_template("code-interpreter-v1").set_user(USER), TEMPLATE, memory_mb=1024)
    cli("template", "update", TEMPLATE, "--save-memory")
    eventually(has_golden_instance, 300)


def test_a_new_sandbox_has_its_libraries_imported():
    with Sandbox.create(TEMPLATE, envs={"OWN": "1"}, request_timeout=300) as box:
        assert text(box, "import os, sys; 'pandas' in sys.modules, os.environ['OWN']") == "(True, '1')"


def test_it_pauses_moves_and_forks():
    box = Sandbox.create(TEMPLATE, timeout=1800, request_timeout=300)
    text(box, STATE)
    box.commands.run("python -m http.server 8000", background=True, user=USER).disconnect()
    eventually(lambda: box.run_code("serves()").text == "200")
    total = text(box, "int(frame.x.sum())")
    assert text(box, "frame.x.nbytes >> 20") == "200"

    first = describe(box)["agent_id"]
    box.pause(request_timeout=300)
    eventually(lambda: allocated_slots() == 0)
    cli("agents", "cordon", first)
    box = Sandbox.connect(box.sandbox_id, timeout=1800, request_timeout=300)
    cli("agents", "uncordon", first)
    assert describe(box)["agent_id"] != first
    assert text(box, "int(frame.x.sum()), serves()") == f"({total}, 200)"
    assert text(box, "open('/home/user/new', 'w').close(); b'new' in os.read(watch, 4096)") == "True"

    forks = box.fork(count=5, timeout=1800, request_timeout=600)
    for number, fork in enumerate(forks):
        assert text(fork, f"frame.loc[0, 'x'] = {number + 1}; serves()") == "200"
    for number, each in enumerate([box, *forks]):
        assert text(each, "int(frame.x.sum())") == str(int(total) + number)
    identities = [text(each, IDENTITY).split() for each in [box, *forks]]
    assert [len(set(values)) for values in zip(*identities, strict=True)] == [6] * 5, identities
