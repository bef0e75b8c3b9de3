"""Compares the wheel's adapters with the frameworks' own Docker providers.

The reference is the unchanged provider, whose `docker` program uses a real daemon in a nesting sandbox. Each
task also runs through the adapter twice: as it is, without Docker, and with a key that needs Docker.
"""

import json
import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest
from environments import OFFLINE, sandboxes, sandkeeper, variables, write_files

PROBES = Path(__file__).with_name("probes.py")
# Every container has this capability already.
NEEDS_DOCKER = {"cap_add": ["CHOWN"]}
HOST = {"HOST_VALUE": "from-the-host", "EMPTY": ""}
IDLE = {"build": ".", "command": "tail -f /dev/null"}
# What Inspect generates for a Dockerfile.
GENERATED = {**IDLE, "init": True, "network_mode": "none"}

# It records its view, and becomes ready a while later.
ENTRYPOINT = """#!/bin/bash
{ id; pwd; umask; echo "$@"; env | grep -v '^SANDKEEPER_\\|^HOSTNAME=' | sort; } >/tmp/.main
echo $$ >/tmp/pid
mv /tmp/.main /tmp/main
sleep ${DELAY:-0}
echo yes >/tmp/ready
exec "$@"
"""
BASE = """FROM task-base
COPY --chmod=755 entrypoint /
ENTRYPOINT ["/entrypoint"]
RUN echo extra:x:2000:app >>/etc/group
WORKDIR /srv
"""
CHECK = "HEALTHCHECK --interval=1s --retries=100 CMD test -e /tmp/ready\n"
SLOW = "ENV DELAY=12\n"


@dataclass
class Task:
    steps: str = ""
    # The keys of its Compose service, if it has one.
    service: dict | None = None
    # Harbor's [environment].
    settings: str = ""
    groups: str = "identity"


TASKS = {
    "everything": Task(groups="identity commands FRAMEWORK ending"),
    "image": Task(
        f"USER app\nENV HOME=/srv/home COLOR=red\n{SLOW}{CHECK}",
        settings='workdir = "/etc"\ncpus = 0.5\nmemory_mb = 256\n'
        'env = {PLAIN = "a b", API_KEY = "${HOST_VALUE}"}',
    ),
    "compose": Task(
        f"USER app\n{SLOW}HEALTHCHECK --interval=1s --retries=100 CMD true\n",
        {
            "user": "root",
            "hostname": "box",
            "extra_hosts": ["peer:192.0.2.7"],
            "working_dir": "/made/here",
            "command": "tail -f '/dev/null' \"-n\" ${LINES_UNSET:-7}",
            "env_file": "task.env",
            "environment": [
                "HOST_VALUE",
                "UNSET",
                "SHADOWED=here",
                "MIXED=$$5 $HOST_VALUE ${UNSET-a} ${EMPTY-b} ${EMPTY:-c} ${EMPTY+d} ${EMPTY:+e} ${UNSET}",
                "SHADE=${SAMPLE_METADATA_SHADE:-none}",
            ],
            "healthcheck": {"test": "test -e /tmp/ready"},
            "shm_size": "32m",
            "mem_limit": "200m",
            "cpus": 0.75,
            "restart": "no",
            "expose": [80],
        },
        groups="identity memory ending",
    ),
    "init": Task(service={"init": True, "user": "1234:2000", "network_mode": "none"}),
    "unhealthy": Task("HEALTHCHECK --interval=1s --retries=2 CMD false\n", groups=""),
    "disabled-check": Task(
        "HEALTHCHECK --interval=1s CMD false\n", {"healthcheck": {"disable": True}}, groups=""
    ),
    "logs": Task(service={"command": ["sh", "-c", "until [ -e /stop ]; do sleep 0.2; done"]}, groups="LOGS"),
    "exits": Task(CHECK, {"command": ["sh", "-c", "exit 3"], "entrypoint": ["env"]}, groups=""),
}
STARTS = {("inspect", "exits"): False, ("harbor", "exits"): False, ("harbor", "unhealthy"): False}


def files(framework, task, more):
    """A task's files. `more` has further keys of its service."""
    image = {
        "Dockerfile": BASE + task.steps,
        "entrypoint": ENTRYPOINT,
        "task.env": "# x\nFILED=1 2\nSHADOWED=3\n",
    }
    if framework == "inspect":
        name, file, defaults = "default", "compose.yaml", IDLE if task.service else GENERATED
    else:
        name, file, defaults = "main", "docker-compose.yaml", {}
    if task.service or more:
        image[file] = json.dumps({"services": {name: {**defaults, **(task.service or {}), **more}}})
    if framework == "inspect":
        return image
    settings = f'version = "1.0"\n[environment]\n{task.settings}\n'
    return {"task.toml": settings, **{f"environment/{name}": text for name, text in image.items()}}


@pytest.fixture(scope="module")
def reference(docker, tmp_path_factory):
    """The variables with which Docker's own programs use the daemon of a sandbox, which has `task-base`."""
    root, home = Path(os.environ["SANDKEEPER_TEST_DOCKER_ROOT"]), tmp_path_factory.mktemp("docker")
    (home / "docker").symlink_to(root / "usr/bin/docker")
    (home / "cli-plugins").symlink_to(root / "usr/libexec/docker/cli-plugins")
    listen = "--env=DOCKER_OPTS=-H unix:///run/docker.sock -H tcp://127.0.0.1:2375"
    sandkeeper("create", "reference", "--template=docker", "--no-egress", "--deadline=10m", listen)
    command = [os.environ["SANDKEEPER_TEST_BINARY"], "port-forward", "reference", ":2375"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as forward:
        try:
            address = re.search(r"127\.0\.0\.1:\d+", forward.stdout.readline())[0]
            env = {"DOCKER_HOST": f"tcp://{address}", "DOCKER_CONFIG": str(home)}
            sandkeeper("image", "export", "task-base", home / "image.tar")
            subprocess.run([home / "docker", "load", "--input", home / "image.tar"], env=env, check=True)
            yield env | {"PATH": f"{home}:{variables('common', home)['PATH']}"}
        finally:
            forward.kill()
            sandkeeper("terminate", "reference", "--grace=0s", "--wait")


@pytest.fixture(scope="module", params=["inspect", "harbor"])
def framework(request):
    return request.param


@pytest.fixture(scope="module")
def observed(framework, reference, wheel, tmp_path_factory):
    """The directory of each side, after it has run all tasks."""
    sides = {
        "reference": ("docker", {}, reference),
        "without-docker": ("sandkeeper", {}, {}),
        "with-docker": ("sandkeeper", NEEDS_DOCKER, {}),
    }
    homes = {side: tmp_path_factory.mktemp(f"{framework}-{side}") for side in sides}
    # The daemon mounts the trial's directory from its own host.
    sandkeeper("exec", "--user=0", "reference", "--", "mkdir", "-p", homes["reference"] / "logs/trial")
    running = []
    for side, (provider, more, env) in sides.items():
        for name, task in TASKS.items():
            groups = task.groups.replace("FRAMEWORK", framework)
            groups = groups.replace("LOGS", "logs" if framework == "harbor" else "")
            write_files(homes[side] / name, {**files(framework, task, more), "groups.txt": groups})
        env = variables("common", homes[side]) | wheel | OFFLINE | HOST | env
        command = ["python", PROBES, framework, provider, *(homes[side] / name for name in TASKS)]
        running.append(subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL))
    assert [process.wait() for process in running] == [0, 0, 0]
    assert sandboxes() == []
    return homes


@pytest.mark.parametrize("name", TASKS)
def test_a_task_observes_the_same(framework, observed, name):
    results = {
        side: json.loads((home / name / "results.json").read_text()) for side, home in observed.items()
    }
    for side, found in results.items():
        assert not found["started"] or found.pop("uses Docker") == (side != "without-docker"), side
    expected = results.pop("reference")
    if (framework, name) == ("harbor", "disabled-check"):
        # A bug of Compose 2.26 fails the reference: `up --wait` reports "has no healthcheck configured".
        expected = {"started": True}
    assert expected["started"] == STARTS.get((framework, name), True)
    if (framework, name) == ("harbor", "logs"):
        assert expected["logs while they change and after the end"][2][2] == "one\ntwo\nthree\n"
    if name == "everything":
        # A broken probe would raise the same error on all sides.
        errors = {probe for probe, result in expected.items() if isinstance(result, str)}
        assert len(expected) > 50 and errors == {"signals to the main command"}, expected
    differences = [
        f"{probe}\n  reference: {value!r}\n  {side}: {found.get(probe)!r}"
        for side, found in results.items()
        for probe, value in expected.items()
        if found.get(probe) != value
    ]
    assert not differences, "\n".join(differences)


@pytest.mark.parametrize("name", ["everything", "compose"])
def test_a_limit_that_docker_lacks_is_announced(observed, name):
    """Only the sandbox that runs Docker has a limit of its own, and only `compose` sets the service's."""
    for side, home in observed.items():
        warnings = json.loads((home / name / "warnings.json").read_text())
        is_capped = (side, name) == ("with-docker", "everything")
        assert any("would not limit the memory" in text for text in warnings) == is_capped, (side, warnings)


# Lines of a service, and whether the adapters read them without Compose.
LINES = {
    r"""command: sh -c 'a \\n; b' "c d"e '' """: True,
    r"""command: a\ b "c\d" """: False,
    "command: sleep 1 && true": False,
    "command: echo $HOST_VALUE": False,
    "command: echo $$HOME ${UNSET:-a b} $UNSET": True,
    "environment: {A: yes, B: True, C: 7, D: -0.25, E: 127.0.0.1, F: '3.10', G: 12:30, H: ''}": True,
    "environment: {<<: {A: a, B: b}, B: c, HOST_VALUE: , UNSET: ~}": True,
    "environment: ['A=${HOST_VALUE:?x}${EMPTY?x}', 'B=${HOST_VALUE:+a:b}', 'C=a=b']": True,
    **{
        f"environment: {{A: {value}}}": False for value in ("3.10", "010", "1e3", "0x1f", "1_0", "2001-02-03")
    },
    "environment: ['A=${UNSET:-${EMPTY}}']": False,
    "environment: ['A=$IN_DOTENV']": False,
    "environment: [IN_DOTENV]": False,
    "x-a: $\n    environment: {B: c}": True,
    "init: true\n  x-server: {image: none}": False,
}
READ = """
import json, pathlib, sys
from sandkeeper._evals import compose_files, interpolation, plain
for text in json.load(sys.stdin):
    try:
        spec = plain.read(compose_files.Project(pathlib.Path.cwd(), [text], {})).spec
        print(json.dumps({"command": spec["args"], "environment": spec["env"] | spec["secret-env"]}))
        assert "from-the-host" not in json.dumps(spec | {"secret-env": {}})
    except interpolation.NeedsDocker:
        print("null")
"""


def test_a_file_is_read_as_by_compose_or_left_to_it(wheel, tmp_path):
    write_files(tmp_path, {".env": "IN_DOTENV=1\n"})
    env = variables("common", tmp_path) | wheel | HOST

    def run(command, text):
        options = {"cwd": tmp_path, "env": env, "text": True, "stdout": subprocess.PIPE}
        return subprocess.run(command, input=text, check=True, **options).stdout

    compose = Path(os.environ["SANDKEEPER_TEST_DOCKER_ROOT"], "usr/libexec/docker/cli-plugins/docker-compose")
    texts = [f"services:\n  a:\n    image: none\n    {line}\n" for line in LINES]
    results = map(json.loads, run(["python", "-c", READ], json.dumps(texts)).splitlines())
    for text, is_plain, result in zip(texts, LINES.values(), results, strict=True):
        assert bool(result) == is_plain, text
        if is_plain:
            model = run([compose, "--project-name=a", "--file=-", "config", "--format=json"], text)
            service = json.loads(model.replace("$$", "$"))["services"]["a"]
            environment = {
                key: value for key, value in service.get("environment", {}).items() if value is not None
            }
            assert result == {"command": service["command"] or [], "environment": environment}, text
