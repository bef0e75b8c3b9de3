"""PyPI's judge0 client, unmodified."""

import os

import judge0
import pytest
from judge0 import File, Filesystem, Status, Submission

# Without these variables, the client would call a hosted service.
for edition in ("CE", "EXTRA_CE"):
    assert os.environ[f"JUDGE0_{edition}_ENDPOINT"].startswith("http://127.0.0.1:")
    assert os.environ[f"JUDGE0_{edition}_AUTH_HEADERS"]

PRINT_42 = {
    judge0.BASH: "echo 42",
    judge0.C: '#include <stdio.h>\nint main() { puts("42"); }',
    judge0.CPP: "#include <iostream>\nint main() { std::cout << 42; }",
    judge0.GO: 'package main\nimport "fmt"\nfunc main() { fmt.Println(42) }',
    judge0.JAVA: "class Main { public static void main(String[] a) { System.out.println(42); } }",
    judge0.JAVASCRIPT: "console.log(42)",
    judge0.PYTHON: "print(42)",
    judge0.RUST: 'fn main() { println!("42") }',
}


def test_run_in_the_default_language():
    result = judge0.run(source_code="print(f'hello, {input()}')", stdin="Zoë")
    assert (result.status, result.stdout, result.stderr) == (Status.ACCEPTED, "hello, Zoë\n", None)
    assert result.time > 0 and result.memory > 0 and result.created_at < result.finished_at


@pytest.mark.parametrize("language", PRINT_42, ids=lambda language: language.name)
def test_language(language):
    result = judge0.run(source_code=PRINT_42[language], language=language, expected_output="42")
    assert result.status == Status.ACCEPTED, result


def test_cases_in_several_batches():
    cases = [(f"{n}\n", f"{2 * n}\n") for n in range(21)] + [("1", "3")]
    results = judge0.run(source_code="read n; echo $((2 * n))", language=judge0.BASH, test_cases=cases)
    assert [result.status for result in results] == [Status.ACCEPTED] * 21 + [Status.WRONG_ANSWER]


def test_an_asynchronous_batch():
    submissions = [
        Submission(source_code="int main() { return CODE; }", language=judge0.C, compiler_options=options)
        for options in (None, "-DCODE='1 + 2'", "'-DCODE=*(volatile int *) 8'")
    ]
    queued = judge0.async_run(submissions=submissions)
    assert all(submission.token and not submission.is_done() for submission in queued)
    broken, failed, crashed = judge0.wait(submissions=queued)
    assert broken.status == Status.COMPILATION_ERROR and "CODE" in broken.compile_output
    assert (failed.status, failed.exit_code) == (Status.RUNTIME_ERROR_NZEC, 3)
    assert crashed.status == Status.RUNTIME_ERROR_SIGSEGV


def test_additional_files():
    files = Filesystem(
        content=[
            File(name="./lib/answer.py", content="print(42)"),
            File(name="run", content="python3 lib/answer.py"),
        ]
    )
    assert judge0.run(source_code="import lib.answer", additional_files=files).stdout == "42\n"
    project = Submission(source_code="", language=judge0.MULTI_FILE, additional_files=files)
    assert judge0.run(submissions=project).stdout == "42\n"


def test_information():
    client = judge0.get_client()
    assert [status["id"] for status in client.get_statuses()] == list(Status)
    assert client.get_language(54).source_file == "main.cpp"
    assert not client.config.enable_callbacks
