"""The clients of SandboxFusion: verl's grader, and the project's own."""

import base64
import importlib.util
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import requests
import sandbox_fusion as fusion

SERVER = os.environ["E2B_API_URL"].replace("://", f"://:{os.environ['E2B_API_KEY']}@")
URL = f"{SERVER}/run_code"
TESTS = {"inputs": ["1 2\n"], "outputs": ["3\n"]}
RIGHT = "print(sum(map(int, input().split())))"


@pytest.fixture(scope="module")
def verl():
    """verl's own `__init__` imports PyTorch, so this loads the grader's package alone."""
    root = Path(importlib.util.find_spec("verl").origin).parent
    spec = importlib.util.spec_from_file_location(
        "grader", root / "utils/reward_score/sandbox_fusion/__init__.py"
    )
    sys.modules["grader"] = module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def grade(verl, program, tests=TESTS, timeout=120):
    """The timeout also bounds the wait for a slot, which is long on a busy machine."""
    score, (details, *_) = verl.compute_score(
        URL, None, 256, f"```python\n{program}\n```", tests, timeout=timeout
    )
    return score, details["status"]


def test_200_concurrent_programs_get_their_rewards(verl):
    kinds = [(RIGHT, (1, "success")), ("print(4)", (0, "wrong_answer")), ("1 / 0", (0, "runtime_error"))]
    programs, expected = zip(*(kinds[number % 4 % 3] for number in range(200)), strict=True)
    with ThreadPoolExecutor(200) as threads:
        assert tuple(threads.map(lambda program: grade(verl, program), programs)) == expected


def test_the_kinds_of_tests_in_data_sets(verl):
    libraries = "import gmpy2, networkx, numpy, pandas, scipy, sortedcontainers, sympy"
    assert grade(verl, f"{libraries}\n{RIGHT}") == (1, "success")
    calls = {"fn_name": "add", "inputs": ["1\n2"], "outputs": ["3"]}
    assert grade(verl, "class Solution:\n    def add(self, a, b): return a + b", calls) == (1, "success")
    assert grade(verl, "def add(a, b): return a + b", {"assert_case": ["assert add(1, 2) == 3"]})[0] == 1
    assert grade(verl, "while True: pass", timeout=1) == (0, "timeout")
    assert grade(verl, "data = b'x' * (1 << 30)")[0] == 0


def test_the_client_of_sandbox_fusion():
    def run(code, language, **more):
        return fusion.run_code(
            fusion.RunCodeRequest(code=code, language=language, **more), SERVER, max_attempts=1
        )

    files = {"files": {"in/a": base64.b64encode(b"one").decode()}, "fetch_files": ["b"]}
    copied = run("open('b', 'w').write(open('in/a').read())", "python", **files)
    assert (copied.status, base64.b64decode(copied.files["b"])) == ("Success", b"one")
    assert run("console.log(6 * 7)", "nodejs").run_result.stdout == "42\n"
    assert run("def test_it(): assert 1", "pytest").status == "Success"
    assert run("def test_it(): assert 0", "pytest").status == "Failed"
    broken = run("int main() { return }", "cpp")
    assert (broken.status, broken.run_result) == ("Failed", None) and "error" in broken.compile_result.stderr


def test_a_runtime_that_env_starts():
    response = requests.post(URL, json={"code": "print(6 * 7)", "language": "pypy"}, timeout=60)
    assert response.json()["run_result"]["stdout"] == "42\n"


@pytest.mark.parametrize(
    ("url", "request_", "status"),
    [
        (URL, {"language": "cobol"}, 400),
        (URL, {"run_timeout": -1}, 400),
        (URL, {"memory_limit_MB": 1 << 22, "compile_timeout": 1}, 504),
        (f"{os.environ['E2B_API_URL']}/run_code", {}, 401),
    ],
    ids=["language", "timeout", "capacity", "token"],
)
def test_a_program_that_has_not_run_has_not_failed(url, request_, status):
    response = requests.post(url, json={"code": "", "language": "python", **request_}, timeout=60)
    assert (response.status_code, response.json()["status"]) == (status, "SandboxError"), response.text
