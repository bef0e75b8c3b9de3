"""Inspect tasks that need no model. `test_inspect.py` runs this with Inspect's Python.

    inspect_tasks.py SOLVER CONFIG SAMPLES [ARGUMENT...]

It writes the result or the error of each sample to results.json.
"""

import json
import sys
from pathlib import Path

from inspect_ai import Task, eval
from inspect_ai.dataset import Sample
from inspect_ai.solver import solver
from inspect_ai.util import ComposeConfig, sandbox
from inspect_ai.util._sandbox import self_check


async def checks():
    """Runs Inspect's checks for providers, and returns the error of each."""
    errors = dict.fromkeys(self_check.__all__)
    for name in errors:
        try:
            await getattr(self_check, name)(sandbox())
        except Exception as error:
            errors[name] = repr(error)[:500]
    return errors


async def scripts(*pairs):
    """Runs each SERVICE:SCRIPT, and returns the outputs."""
    outputs = []
    for service, _, script in (pair.partition(":") for pair in pairs):
        outputs.append((await sandbox(service or None).exec(["bash", "-c", script])).stdout.strip())
    return outputs


async def timed(*scripts):
    """Runs each script with a timeout, and returns the outputs."""
    outputs = []
    for script in scripts:
        try:
            outputs.append((await sandbox().exec(["bash", "-c", script], timeout=10)).stdout.strip())
        except TimeoutError:
            outputs.append("timed out")
    return outputs


@solver
def call(name, arguments):
    async def solve(state, generate):
        function = {"checks": checks, "scripts": scripts, "timed": timed}[name]
        state.store.set("result", await function(*arguments))
        return state

    return solve


if __name__ == "__main__":
    name, config, count, *arguments = sys.argv[1:]
    config = ComposeConfig.model_validate_json(config) if config.startswith("{") else config
    samples = [Sample(input="none", metadata={"parity": number % 2}) for number in range(int(count))]
    task = Task(dataset=samples, solver=call(name, arguments), sandbox=("sandkeeper", config))
    (log,) = eval(task, model="mockllm/model", display="none", fail_on_error=False, max_samples=len(samples))
    results = [sample.error.message if sample.error else sample.store["result"] for sample in log.samples]
    Path("results.json").write_text(json.dumps(results))
