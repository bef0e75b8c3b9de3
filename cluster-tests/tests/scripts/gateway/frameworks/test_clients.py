"""Runs published clients, unchanged, against `dev --https --install base,desktop,judge`."""

import os
import re
import subprocess
from pathlib import Path

import pytest
from environments import variables

HERE = Path(__file__).parent
CERTIFICATES = ("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE")
# Pydantic AI's backend cannot meet these two rules on E2B either.
SKIPS = {
    "pydantic_conformance": [
        "backend does not implement SupportsRealpath",
        "in-memory fake has no permissions",
    ],
    "graders": [],
    "desktop": [],
}


def python(home, *arguments):
    env = variables("clients", home) | {name: os.environ[name] for name in CERTIFICATES}
    ended = subprocess.run(["python", "-B", *arguments], cwd=home, env=env, stdout=subprocess.PIPE, text=True)
    assert ended.returncode == 0, ended.stdout
    return ended.stdout


@pytest.mark.parametrize("suite", SKIPS)
def test_a_suite_passes(tmp_path, suite):
    options = ["-q", "-ra", "--noconftest", "-p", "no:cacheprovider", "--tb=short"]
    output = python(tmp_path, "-m", "pytest", *options, HERE / f"{suite}.py")
    print(output)
    assert sorted(re.findall(r"^SKIPPED .*?:\d+: (.*)", output, re.MULTILINE)) == SKIPS[suite], output


def test_the_example_of_the_desktop_guide(tmp_path):
    guide = (HERE.parents[4] / "docs/guides/desktop.md").read_text()
    output = python(tmp_path, "-c", guide.split("```python\n")[1].split("```")[0])
    assert (tmp_path / "screen.png").read_bytes().startswith(b"\x89PNG")
    assert re.fullmatch(r"https://6080-.*/vnc.html\?.*password=\w+\n", output)
