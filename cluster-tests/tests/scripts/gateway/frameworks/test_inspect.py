"""The wheel's sandbox provider for Inspect, on a cluster with three slots."""

import json
import signal
from pathlib import Path

import pytest
from environments import eventually, sandboxes, write_files

TASKS = Path(__file__).with_name("inspect_tasks.py")
FILES = {
    "Dockerfile": "FROM task-base\nWORKDIR /tmp\nUSER app\nENV COLOR=red",
    "compose.yaml": """
services:
  db:
    image: task-base
    command: redis-server --protected-mode no
    healthcheck: {test: redis-cli ping, interval: 2s, retries: 30}
  client:
    x-default: true
    build: .
    command: sleep infinity
    init: true
    environment: ["PARITY=${SAMPLE_METADATA_PARITY}"]
networks: {default: {internal: true}}
""",
}


@pytest.fixture
def evaluate(start, tmp_path):
    write_files(tmp_path, FILES)

    def run(solver, config, *arguments, samples=1, **variables):
        assert start("python", TASKS, solver, config, str(samples), *arguments, **variables).wait() == 0
        assert sandboxes() == []
        return json.loads((tmp_path / "results.json").read_text())

    return run


@pytest.mark.parametrize("config", FILES)
def test_all_checks_for_providers_pass(docker, evaluate, config):
    (errors,) = evaluate("checks", config)
    assert len(errors) == 50, errors
    assert not any(errors.values()), [item for item in errors.items() if item[1]]


def test_more_samples_than_fit_run_their_dockerfile_without_a_network(evaluate):
    results = evaluate("scripts", "Dockerfile", ":echo $PWD $(id -un) $COLOR; ip route", samples=8)
    assert results == [["/tmp app red"]] * 8


def test_one_plain_service_runs_without_docker(evaluate):
    service = {"build": ".", "command": "sleep 600", "working_dir": "/etc", "mem_limit": "0.25g"}
    config = json.dumps({"services": {"default": {**service, "environment": ["A=b"]}}})
    # Docker's containers do not inherit the sandbox's variables.
    where = ":echo $PWD $A $SANDKEEPER_SANDBOX_GENERATION"
    memory = ":cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes"
    assert evaluate("scripts", config, where, memory) == [["/etc b 1", str(256 << 20)]]


def test_a_plain_service_gets_the_gpus_that_it_reserves(evaluate):
    devices = [{"driver": "nvidia", "count": 2, "capabilities": ["gpu"]}]
    deploy = {"resources": {"reservations": {"devices": devices}}}
    config = json.dumps({"services": {"default": {"build": ".", "command": "sleep 600", "deploy": deploy}}})
    # The second sample waits for the GPUs of the first.
    assert evaluate("scripts", config, ":head -n1 /dev/nvidia1", samples=2) == [["nvidia1"]] * 2


def test_each_sample_has_its_own_services(docker, evaluate):
    scripts = [":redis-cli -h db append key $COLOR$PARITY", "db:redis-cli get key"]
    assert evaluate("scripts", "compose.yaml", *scripts, samples=4) == [["4", "red0"], ["4", "red1"]] * 2


@pytest.mark.parametrize("config", FILES)
def test_a_dead_container_is_not_a_failed_command(docker, evaluate, config):
    (error,) = evaluate("scripts", config, ":killall tail sleep; sleep 600", *[":true"] * 20)
    assert "SandboxUnavailableError" in error


@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGKILL])
def test_an_aborted_run_is_cleaned_up(start, tmp_path, ending):
    write_files(tmp_path, FILES)
    process = start("python", TASKS, "scripts", "Dockerfile", "4", ":sleep 3600")
    phases = ["PHASE_PENDING", *["PHASE_RUNNING"] * 3]
    eventually(lambda: sorted(sandbox["phase"] for sandbox in sandboxes()) == phases)
    process.send_signal(ending)
    process.wait()
    if ending == signal.SIGKILL:
        assert start("inspect", "sandbox", "cleanup", "sandkeeper").wait() == 0
    assert sandboxes() == []


@pytest.mark.parametrize("keys", [{}, {"cap_add": ["CHOWN"]}], ids=["plain", "with-docker"])
def test_a_sample_that_fits_no_agent_fails_at_once(docker, evaluate, keys):
    config = json.dumps({"services": {"default": {"image": "task-base", "cpus": 999, **keys}}})
    (error,) = evaluate("scripts", config, ":true")
    assert "Unplaceable" in error and "cpu 999" in error, error


def test_an_image_without_timeout_keeps_its_servers(evaluate, tmp_path):
    write_files(tmp_path, {"Dockerfile": "FROM task-base\nRUN rm /bin/timeout /usr/bin/timeout"})
    scripts = ["sleep 600 &>/dev/null & echo $! >/server", "sleep 600", "kill -0 $(</server) && echo alive"]
    assert evaluate("timed", "Dockerfile", *scripts) == [["", "timed out", "alive"]]


@pytest.mark.parametrize(
    ("keys", "variables"),
    [
        ({"environment": {f"V{number}": "" for number in range(300)}}, {}),
        ({"user": "root"}, {"SANDKEEPER_EVAL_DOCKER_TEMPLATE": "docker"}),
    ],
    ids=["refused", "chosen-template"],
)
def test_a_plain_service_can_need_docker(docker, evaluate, keys, variables):
    config = json.dumps({"services": {"default": {"image": "task-base", "command": "sleep 600", **keys}}})
    assert evaluate("scripts", config, ":echo ${SANDKEEPER_SANDBOX_ID-docker}", **variables) == [["docker"]]
