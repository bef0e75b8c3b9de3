"""Runs the example of each guide in docs/guides/frameworks/, as it is printed there."""

import os
import re
import subprocess
from pathlib import Path

import pytest
from e2b import Sandbox
from environments import harbor_rewards, sandboxes, sandkeeper, variables, write_files
from scripted_model import call_tool, say, serve

HERE = Path(__file__).parent
GUIDES = HERE.parents[4] / "docs/guides/frameworks"
# A code block, and the file name that ends the paragraph before it.
BLOCK = re.compile(r"(?:`([^`\n]+)`:\n\n)?^```\w+\n(.*?)^```$", re.DOTALL | re.MULTILINE)

both_adapters = pytest.mark.parametrize("section", ["Example", "Through E2B's API"])


def install(template):
    flags = os.environ["SANDKEEPER_TEST_INSTALL_FLAGS"].splitlines()
    sandkeeper("template", "install", template, "--base-image=debian:12", *flags)
    # A debug build may take minutes to unpack the image.
    sandkeeper("run", "--deadline=5m", "--template", template, "--", "true")


@pytest.fixture(scope="module")
def base():
    install("base")


@pytest.fixture
def run_example(tmp_path, wheel):
    """Saves the named blocks of a guide's section "Example", and runs the last block of `section`."""

    def run(guide, model=None, environment="common", section="Example"):
        text = (GUIDES / f"{guide}.md").read_text()
        pins = re.findall(r"([\w-]+)(?:\[[\w,]+\])?(==[\d.]+)", text)
        locked = (HERE / f"{environment}.txt").read_text().splitlines()
        assert pins and all(name + version in locked for name, version in pins), pins

        def blocks(heading):
            return BLOCK.findall(text.split(f"\n## {heading}\n")[1].split("\n## ")[0])

        write_files(tmp_path, dict(blocks("Example")[:-1]))
        _, commands = blocks(section)[-1]
        with serve(model) as openai:
            ended = subprocess.run(
                ["bash", "-ec", commands],
                cwd=tmp_path,
                env=variables(environment, tmp_path) | wheel | openai,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                text=True,
            )
        assert ended.returncode == 0, ended.stdout
        assert Sandbox.list().next_items() == sandboxes() == [], "the example has left a sandbox behind"
        return ended.stdout

    return run


def test_openai_agents(base, run_example):
    model = call_tool("exec_command", cmd="echo $(id -un) $PWD $(($(paste -sd+ numbers.txt)))")
    assert "user /workspace 42" in run_example("openai-agents", model, environment="openai-agents")


def test_deep_agents(base, run_example):
    model = call_tool("execute", command="echo $(id -un) $PWD $(($(paste -sd+ numbers.txt)))")
    assert "user /home/user 42" in run_example("deep-agents", model)


def test_smolagents(run_example):
    install("code-interpreter-v1")
    model = say(
        "<code>import os\nprint(total := sum(numbers))</code>",
        "<code>final_answer(f'{os.getcwd()} {total}')</code>",
    )
    assert "/home/user 42" in run_example("smolagents", model).splitlines()


@both_adapters
def test_harbor(run_example, tmp_path, section):
    output = run_example("harbor", section=section)
    assert harbor_rewards(tmp_path) == [1], output


@both_adapters
def test_inspect(run_example, section):
    model = call_tool("bash", command="echo $(($(paste -sd+ /data/numbers.txt)))")
    output = run_example("inspect", model, section=section)
    assert re.search(r"accuracy +1\.000", output), output
