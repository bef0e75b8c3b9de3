"""Harbor runs 20 tasks, 8 at a time on two agents, while leaders are killed.

When the file KILL_LEADER appears, `gateway::frameworks` kills the leader. It removes the file once another
node leads and the killed one is back.
"""

import os
import socket
import subprocess
import time
from functools import partial
from pathlib import Path

from e2b import Sandbox
from environments import OFFLINE, harbor_rewards, listed, variables, write_files

TASKS, AT_A_TIME = 20, 8
# Harbor's own build steps run `install -d`, which this busybox lacks.
BASE = f"""FROM {os.environ["SANDKEEPER_TEST_IMAGE"]}
RUN echo 'shift; mkdir -p "$@"' > /bin/install && chmod +x /bin/install"""
KILL_LEADER = Path(os.environ["KILL_LEADER"])


def task(number):
    """Only this task's own image gives the right answer. The solution waits until the test releases it."""
    return {
        "task.toml": 'version = "1.0"\n',
        "instruction.md": "Multiply /app/left by /app/right, and write the result to /app/answer.\n",
        "environment/Dockerfile": f"{BASE}\nWORKDIR /app\nCOPY left .\nRUN echo {number} > right\n",
        "environment/left": f"{number + 1}\n",
        "solution/solve.sh": "#!/bin/sh\ntouch /tmp/waiting\nuntil [ -e /tmp/go ]; do sleep 0.2; done\n"
        "echo $(($(cat left) * $(cat right))) > answer\n",
        "tests/test.sh": f"#!/bin/sh\ngrep -cx {number * (number + 1)} answer > /logs/verifier/reward.txt\n",
    }


def is_building():
    return any(
        build["status"] == "BUILD_STATUS_RUNNING" for build in listed("image", "builds", "list")["builds"]
    )


def is_a_node_down():
    try:
        for server in os.environ["SANDKEEPER_SERVERS"].split(","):
            socket.create_connection(tuple(server.rsplit(":", 1))).close()
    except ConnectionError:
        return True
    return False


def test_all_tasks_score_1(tmp_path):
    for number in range(1, TASKS + 1):
        write_files(tmp_path / f"tasks/task-{number}", task(number))
    harbor = subprocess.Popen(
        f"harbor run -p tasks -a oracle -e e2b -n {AT_A_TIME} --ek allow_memory_overcommit=false".split(),
        cwd=tmp_path,
        env=variables("common", tmp_path) | OFFLINE,
        stdin=subprocess.DEVNULL,
    )
    seen = set()

    def until(condition):
        """`gateway::frameworks` limits the time. Harbor does not repeat a failed trial."""
        while not condition():
            errors = [file.read_text() for file in tmp_path.glob("jobs/*/*/exception.txt")]
            assert not errors and harbor.poll() is None, "\n".join(errors)
            time.sleep(0.2)

    def wait_for_solutions(count):
        waiting = {}

        def all_wait():
            for info in Sandbox.list().next_items():
                if "harbor.trial_name" in info.metadata and info.sandbox_id not in seen:
                    sandbox = Sandbox.connect(info.sandbox_id)
                    if sandbox.files.exists("/tmp/waiting"):
                        seen.add(info.sandbox_id)
                        waiting[info.sandbox_id] = sandbox
            return len(waiting) == count

        until(all_wait)
        return waiting.values()

    def release(sandboxes):
        for sandbox in sandboxes:
            sandbox.files.write("/tmp/go", "")

    def kill_leader(then=lambda: None):
        KILL_LEADER.touch()
        until(lambda: is_a_node_down() or not KILL_LEADER.exists())
        then()
        until(lambda: not KILL_LEADER.exists())

    try:
        # While templates are built, and the files of others are uploaded.
        until(is_building)
        kill_leader()

        # While eight commands run. Their verifiers and the next builds start during the election.
        for _ in range(2):
            running = wait_for_solutions(AT_A_TIME)
            assert len({sandbox["agent_id"] for sandbox in listed("list")["sandboxes"]}) == 2
            kill_leader(then=partial(release, running))

        release(wait_for_solutions(TASKS - 2 * AT_A_TIME))
        assert harbor.wait() == 0
    finally:
        harbor.kill()
    assert harbor_rewards(tmp_path) == [1] * TASKS
    assert Sandbox.list().next_items() == []
