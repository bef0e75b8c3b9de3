"""Tasks that name prebuilt images, which the cluster has pulled. Their registry is gone."""

import json
import os
from pathlib import Path

import pytest
from environments import harbor_rewards, write_files

FOR_HARBOR, FOR_INSPECT = os.environ["SANDKEEPER_TEST_PREBUILT"].split(",")


@pytest.fixture
def task_base():
    """These tasks build nothing."""


def test_harbor(start, tmp_path):
    files = {
        "task.toml": f'version = "1.0"\n[environment]\ndocker_image = "{FOR_HARBOR}"\n',
        "instruction.md": "Run the solution.\n",
        "environment/README": "The image is prebuilt.\n",
        "solution/solve.sh": "#!/bin/bash\ncp /root/note /tmp/copy\n",
        "tests/test.sh": "#!/bin/bash\ngrep -c harbor /tmp/copy >/logs/verifier/reward.txt\n",
    }
    write_files(tmp_path / "tasks/prebuilt", files)
    start(*"harbor run -p tasks -a oracle -e sandkeeper.harbor:Environment --yes".split()).wait()
    assert harbor_rewards(tmp_path) == [1]


def test_inspect(start, tmp_path):
    config = json.dumps({"services": {"default": {"image": FOR_INSPECT, "command": "sleep 600"}}})
    tasks = Path(__file__).with_name("inspect_tasks.py")
    assert start("python", tasks, "scripts", config, "1", ":cat /root/note").wait() == 0
    assert json.loads((tmp_path / "results.json").read_text()) == [["inspect"]]
