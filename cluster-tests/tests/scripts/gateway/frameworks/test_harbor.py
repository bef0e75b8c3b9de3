"""The wheel's environment for Harbor, on a cluster with three slots and two stand-in GPUs."""

import signal
import time

import pytest
from environments import eventually, harbor_rewards, sandboxes, sandkeeper, write_files
from harbor_tasks import COMPOSE, DEVICES, REDIS, SINGLE, UNAVAILABLE_DEVICES, task

RUN = "harbor run -p tasks -a oracle -e sandkeeper.harbor:Environment -n 10 --yes --timeout-multiplier 3"


@pytest.fixture
def harbor(start, tmp_path):
    def run(tasks, *flags, **variables):
        for name, files in tasks.items():
            write_files(tmp_path / "tasks" / name, files)
        return start(*RUN.split(), *flags, HOST_VALUE="from-the-host", **variables)

    return run


def logs(directory, pattern="*/*.txt"):
    return "\n".join(f"{file}:\n{file.read_text()}" for file in directory.glob(f"jobs/*/*/{pattern}"))


def test_ten_tasks_at_once_score_1(docker, harbor, tmp_path):
    process, seen = harbor(SINGLE | COMPOSE), []
    while process.poll() is None:
        seen += sandboxes()
        time.sleep(1)
    assert harbor_rewards(tmp_path) == [1] * 10, logs(tmp_path) + logs(tmp_path, "exception.txt")
    assert sandboxes() == []

    assert any(sandbox["phase"] == "PHASE_PENDING" for sandbox in seen)
    for sandbox in seen:
        assert sandbox.get("options", {}).get("nesting", False) != sandbox["name"].startswith(tuple(SINGLE))
        assert "API_KEY" not in sandbox["envs"]
    artifacts = {file.name for file in tmp_path.glob("jobs/*/*/artifacts/**/*")}
    assert artifacts & {"data", "dump.rdb", "link"} == {"data", "dump.rdb"}


def test_a_broken_environment_reports_its_cause(docker, harbor, tmp_path):
    crash = REDIS.replace("redis-server", "redis-server --no-such-option")
    broken = {
        "step-42": task("true", steps="RUN echo step-$((6 * 7)); false"),
        "no-such-option": task("true", compose=crash),
        "imagee": task("true", compose="services: {db: {imagee: task-base}}"),
    }
    harbor({f"task{number}": files for number, files in enumerate(broken.values())}).wait()
    messages = [error["exception_message"] for error in harbor_rewards(tmp_path)]
    assert all(any(cause in message for message in messages) for cause in broken), messages
    assert sandboxes() == []


def test_tasks_get_the_devices_that_they_reserve(harbor, tmp_path):
    harbor(DEVICES).wait()
    assert harbor_rewards(tmp_path) == [1] * len(DEVICES), logs(tmp_path) + logs(tmp_path, "exception.txt")
    assert "ignores gpu_types" in logs(tmp_path, "trial.log")


def test_a_reservation_that_cannot_be_honoured_reports_its_cause(docker, harbor, tmp_path):
    harbor({f"task{number}": files for number, files in enumerate(UNAVAILABLE_DEVICES.values())}).wait()
    messages = [error["exception_message"] for error in harbor_rewards(tmp_path)]
    assert all(any(cause in message for message in messages) for cause in UNAVAILABLE_DEVICES), messages
    assert sandboxes() == []


def test_storage_can_be_limited(harbor, tmp_path):
    fill = task(
        "head -c 200000000 /dev/zero >/big && exit 1; rm /big", settings="[environment]\nstorage_mb = 128"
    )
    harbor({"fill": fill}, "--ek", "limit_storage=true").wait()
    assert harbor_rewards(tmp_path) == [1], logs(tmp_path)


@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGKILL])
def test_sandboxes_live_as_long_as_harbor(harbor, ending):
    process = harbor({"endless": task("sleep 3600")}, "--n-attempts=4", SANDKEEPER_EVAL_TTL="20")
    phases = ["PHASE_PENDING", *["PHASE_RUNNING"] * 3]
    eventually(lambda: sorted(sandbox["phase"] for sandbox in sandboxes()) == phases)
    expiry = max(int(sandbox["expire_time"]) for sandbox in sandboxes())
    eventually(lambda: sum(int(sandbox["expire_time"]) > expiry for sandbox in sandboxes()) == 4)

    process.send_signal(ending)
    process.wait()
    if ending == signal.SIGKILL:
        eventually(lambda: not sandboxes())
    assert sandboxes() == []


def test_an_inherited_value_of_a_plain_service_is_a_secret(harbor, tmp_path):
    plain = task(
        '[ "$URL" = from-the-host ]; until [ -e /tmp/seen ]; do sleep 1; done',
        settings='[environment.env]\nURL = "${HOST_VALUE}"',
        compose="services: {main: {user: root}}",
    )
    process = harbor({"plain": plain})
    (sandbox,) = eventually(lambda: [one for one in sandboxes() if one["phase"] == "PHASE_RUNNING"])
    assert "from-the-host" not in str(sandbox) and not sandbox.get("options", {}).get("nesting")
    sandkeeper("exec", sandbox["name"], "--", "touch", "/tmp/seen")
    process.wait()
    assert harbor_rewards(tmp_path) == [1], logs(tmp_path)
