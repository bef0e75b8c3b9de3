"""The template `code-interpreter-v1`, through E2B's SDK."""

import base64
import json
import os
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from e2b import NotFoundException, SandboxException, Template, TimeoutException
from e2b_code_interpreter import Sandbox
from sandbox_helpers import eventually

AWKWARD = "a'b\"c\\n\n\t$(id) é!"
PRINT_VARIABLE = {
    "python": "import os; print(os.environ.get('V'), end='')",
    "js": "void process.stdout.write(process.env.V)",
    "ts": "void process.stdout.write(process.env.V as string)",
    "bash": 'printf %s "$V"',
}
# Sets the state, and prints it.
STATE = {"python": ("kept = 7", "print(kept)"), "js": ("var kept = 7", "console.log(kept)")}
STATE["bash"] = ("kept=7", "echo $kept")


@pytest.fixture(scope="module")
def box():
    with Sandbox.create(envs={"V": "of the sandbox"}, timeout=1800) as sandbox:
        yield sandbox


def output(box, code, **options):
    cell = box.run_code(code, **options)
    assert cell.error is None
    return "".join(cell.logs.stdout)


def test_python_keeps_state_and_reports_errors(box):
    first = box.run_code("x = 'a'; x")
    assert (first.text, first.results[0].is_main_result) == ("a", True)
    failed = box.run_code("import sys; print(x, file=sys.stderr); raise ValueError(x * 3_000_000)")
    assert (failed.logs.stderr, failed.execution_count) == (["a\n"], first.execution_count + 1)
    assert (failed.error.name, failed.error.value) == ("ValueError", "a" * 3_000_000)
    assert "\x1b" not in failed.error.traceback and "raise ValueError" in failed.error.traceback
    assert box.run_code("input()").error.name == "StdinNotImplementedError"
    assert box.run_code("%no_such_magic").error.name == "UsageError"
    assert output(box, "!id -un; pwd").split() == ["root", "/home/user"]
    assert box.commands.run("id -un").stdout == "user\n"


def test_cells_are_in_the_activity(box):
    box.run_code("print('a' * 3); 6 * 7")
    box.run_code("1 / 0")

    def last():
        url = f"{os.environ['E2B_API_URL']}/v1/sandboxes/{box.sandbox_id}/activity?limit=2"
        return httpx.get(url, headers={"X-API-KEY": os.environ["E2B_API_KEY"]}, timeout=60).json()["entries"]

    states = ["succeeded", "failed"]
    eventually(lambda: [entry["status"] for entry in last()] == states and last()[1]["subject"] == "1 / 0")
    good, bad = last()
    assert (good["kind"], good["output"]) == ("cell", "aaa\n42\n")
    assert bad["error"] == "ZeroDivisionError: division by zero" and "Traceback" in bad["output"]


@pytest.mark.parametrize(
    ("language", "code"),
    [
        ("python", "import os\nprint('began')\nwhile not os.path.exists('{}'): pass"),
        ("js", "console.log('began'); while (!require('fs').existsSync('{}'));"),
        ("bash", "echo began; until [ -e {} ]; do sleep 0.1; done"),
    ],
)
def test_output_arrives_while_the_cell_runs(box, language, code):
    gate = f"/tmp/gate-{language}"
    options = {"language": language, "on_stdout": lambda _: box.files.write(gate, "")}
    assert output(box, code.format(gate), **options) == "began\n"


@pytest.mark.parametrize("language", PRINT_VARIABLE)
def test_a_cell_overrides_the_variables_of_the_sandbox(box, language):
    assert output(box, PRINT_VARIABLE[language], language=language, envs={"V": AWKWARD}) == AWKWARD
    assert output(box, PRINT_VARIABLE[language], language=language) == "of the sandbox"


def test_tables_charts_and_images(box):
    assert box.run_code("{1: [float('nan'), 'b']}").results[0].json == {"1": [None, "b"]}
    code = "import pandas as pd; pd.DataFrame({'n': [1, None], 't': pd.to_datetime(['2020-01-02', None])})"
    assert box.run_code(code).results[0].data == {"n": [1, None], "t": ["2020-01-02T00:00:00", None]}
    large = box.run_code("pd.DataFrame({'n': range(2_000_000)})").results[0]
    assert large.html and not large.data
    code = "import matplotlib.pyplot as plt; plt.bar(['a', 'b'], [3, 4]); plt.title('T'); plt.show()"
    [figure] = box.run_code(code).results
    assert base64.b64decode(figure.png).startswith(b"\x89PNG")
    assert (figure.chart.title, [bar.value for bar in figure.chart.elements]) == ("T", [3, 4])
    code = "from PIL import Image; image = Image.new('RGB', (2, 2)); image.save('/tmp/i.png'); image.show();"
    assert [bool(result.png) for result in box.run_code(code).results] == [True, True]


def test_javascript_has_modules_and_await(box):
    box.files.write("twice.mjs", "export default (n) => 2 * n; export const one = 1;")
    assert output(box, "import twice, { one as n } from './twice.mjs'; const a = 1", language="js") == ""
    code = "const a = await Promise.resolve(twice(n)); [a, (await import('node:path')).sep]"
    assert box.run_code(code, language="js").results[0].json == [2, "/"]
    assert box.run_code("null.x", language="js").error.name == "TypeError"
    assert box.run_code("let (", language="js").error.name == "SyntaxError"
    assert box.run_code("void Promise.reject(new Error('late'))", language="js").error is None
    assert box.run_code("a", language="js").text == "2"
    assert output(box, "import { sep } from 'path'; interface A { b: string }", language="ts") == ""
    assert box.run_code("const a: A = { b: sep }; a.b", language="ts").text == "/"


def test_bash_runs_a_cell_as_a_script(box):
    assert output(box, "cat <<END\n\ta!b\nEND\ncat", language="bash") == "\ta!b\n"
    assert box.run_code("(exit 3)", language="bash").error.value == "3"
    assert box.run_code("echo 'open", language="bash").error is not None
    assert output(box, "echo next", language="bash") == "next\n"


def test_contexts_are_separate(box):
    box.run_code("x = 1")
    other = box.create_code_context(cwd="/tmp")
    assert box.run_code("x", context=other).error.name == "NameError"
    assert box.run_code("import os; os.getcwd()", context=other).text == "/tmp"
    running = box.run_code(
        "print(1)\nwhile True: pass", context=other, on_stdout=lambda _: box.restart_code_context(other)
    )
    assert running.error.name == "ContextRestarting"
    assert box.run_code("os", context=other).error.name == "NameError"
    assert other.id in [context.id for context in box.list_code_contexts()]
    box.remove_code_context(other)
    with pytest.raises(NotFoundException):
        box.run_code("1", context=other)
    assert box.run_code("x").text == "1"


def test_cells_of_one_context_take_turns(box):
    box.run_code("count = 0")
    with ThreadPoolExecutor(8) as pool:
        counts = pool.map(lambda _: int(box.run_code("count += 1; count").text), range(16))
    assert sorted(counts) == list(range(1, 17))


def test_bad_requests_are_refused(box):
    with pytest.raises(SandboxException, match="cobol is not installed"):
        box.run_code("1", language="cobol")
    with pytest.raises(SandboxException, match="not a directory"):
        box.create_code_context(cwd="/missing")
    bodies = [[], {}, {"code": 1}, {"code": "\ud800"}, {"code": "", "env_vars": {"A=": ""}}]
    for body in ["{", *map(json.dumps, bodies), '{"code": "", "language": "js", "context_id": "a"}']:
        curl = 'curl -so /dev/null -w "%{http_code}" -d "$BODY" localhost:49999/execute'
        assert box.commands.run(curl, envs={"BODY": body}).stdout == "400", body


@pytest.mark.parametrize(
    ("language", "code"),
    [
        ("python", "while True: pass"),
        ("js", "while (true);"),
        ("js", "await new Promise(() => {})"),
        ("bash", "f() { sleep 1; }; while :; do f; done"),
    ],
)
def test_an_endless_cell_is_interrupted(box, language, code):
    box.run_code(STATE[language][0], language=language)
    with pytest.raises(TimeoutException):
        box.run_code(code, language=language, timeout=1)
    assert output(box, STATE[language][1], language=language) == "7\n"


def test_garbage_collection_after_an_interrupted_await_keeps_the_state(box):
    with pytest.raises(TimeoutException):
        box.run_code("await new Promise(() => {})", language="js", timeout=1)
    box.run_code(STATE["js"][0], language="js")
    output(box, "v8.setFlagsFromString('--expose-gc'); vm.runInNewContext('gc')()", language="js")
    assert output(box, STATE["js"][1], language="js") == "7\n"


def test_a_cell_that_ignores_interrupts_loses_its_kernel(box):
    box.run_code("import signal")
    with pytest.raises(TimeoutException):
        box.run_code("signal.signal(signal.SIGINT, signal.SIG_IGN)\nwhile True: pass", timeout=2)
    after = box.run_code("1")
    assert after.text == "1" and "ignored interrupts" in after.logs.stderr[0]


@pytest.mark.parametrize(
    ("language", "code"),
    [
        ("python", "while True: print('a' * 1000)"),
        ("js", "while (true) console.log('a'.repeat(10000))"),
        ("bash", "yes | tr -d '\\n'"),
    ],
)
def test_a_flood_is_stopped(box, language, code):
    box.run_code(STATE[language][0], language=language)
    flood = box.run_code(code, language=language)
    assert flood.error.name == "OutputLimitExceeded" and sum(map(len, flood.logs.stdout)) <= 64 << 20
    assert output(box, STATE[language][1], language=language) == "7\n"


def test_an_interrupt_during_a_write_does_not_affect_later_output(box):
    flood = "require('child_process').exec(`kill -INT ${process.pid}`); "
    flood += "for (;;) console.log('a'.repeat(9999))"
    for _ in range(20):
        assert box.run_code(flood, language="js").error
        assert output(box, "console.log(7)", language="js") == "7\n"


@pytest.mark.parametrize(
    ("language", "code", "cause"),
    [
        ("python", "import os; os._exit(3)", "exited with code 3"),
        ("python", "import os; os.abort()", "signal 6"),
        ("python", "held = []\nwhile True: held.append(b'a' * 10**7)", "out of memory"),
        ("js", "process.exit(3)", "status 3"),
        ("js", "for (const held = []; ; ) held.push(Buffer.alloc(1e7, 1))", "out of memory"),
        ("js", "for (const held = []; ; ) held.push(new Array(1e6).fill(1))", "out of memory"),
        ("bash", "exit 3", "status 3"),
    ],
)
def test_a_dead_kernel_is_explained_and_replaced(box, language, code, cause):
    error = box.run_code(code, language=language).error
    assert error.name == "ContextRestarting" and cause in error.value, error
    assert output(box, PRINT_VARIABLE[language], language=language) == "of the sandbox"


def test_the_server_is_started_again(box):
    box.commands.run("kill -9 $(pgrep -xf 'python3 -m interpreter')", user="root")
    deadline = time.monotonic() + 60
    while box.commands.run("curl -s localhost:49999/health || :").stdout != '"OK"':
        assert time.monotonic() < deadline
        time.sleep(0.1)
    assert box.run_code("1").text == "1"


def test_a_template_that_is_built_on_it_inherits_the_interpreter():
    Template.build(Template().from_template("code-interpreter-v1").run_cmd("echo hi >note"), "derived")
    with Sandbox.create("derived") as sandbox:
        assert sandbox.run_code("open('note').read().strip()").text == "hi"


@pytest.mark.parametrize("removed", ["/tmp/*", "/tmp"])
def test_cells_run_after_temporary_files_are_removed(removed):
    with Sandbox.create() as box:
        for language, (assign, _) in STATE.items():
            output(box, assign, language=language)
        output(box, f"rm -rf {removed}", language="bash")
        for language, (_, show) in STATE.items():
            assert output(box, show, language=language) == "7\n"
        assert output(box, "print(1)", context=box.create_code_context()) == "1\n"
