"""The frameworks' virtual environments, which `install.sh` creates, and the cluster's command line."""

import json
import os
import subprocess
import time
from pathlib import Path

OFFLINE = {"HARBOR_TELEMETRY": "off", "LITELLM_LOCAL_MODEL_COST_MAP": "True"}


def variables(environment, home):
    """Variables for a program of that environment. It inherits no setting and no key but the cluster's."""
    programs = Path(os.environ["SANDKEEPER_TEST_FRAMEWORKS"], environment, "bin")
    assert programs.is_dir(), f"run install.sh {programs.parent.parent}"
    cluster = {name: value for name, value in os.environ.items() if name.startswith(("E2B_", "SANDKEEPER_"))}
    return {**cluster, "PATH": f"{programs}:/usr/bin:/bin", "HOME": str(home), "LANG": "C.UTF-8"}


def sandkeeper(*arguments):
    command = [os.environ["SANDKEEPER_TEST_BINARY"], *arguments]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def listed(*command):
    return json.loads(sandkeeper(*command, "-o", "json"))


def sandboxes():
    """Those of the wheel's adapters."""
    return listed("list", "--label=eval")["sandboxes"]


def eventually(condition):
    deadline = time.monotonic() + 300
    while not (value := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.5)
    return value


def write_files(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def harbor_rewards(directory):
    """The reward of each trial under `jobs/`, or else its error."""
    results = [json.loads(file.read_text()) for file in directory.glob("jobs/*/*/result.json")]
    return [result["exception_info"] or result["verifier_result"]["rewards"]["reward"] for result in results]
