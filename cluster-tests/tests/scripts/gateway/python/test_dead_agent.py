"""200 programs. `gateway::dead_agents` kills an agent while they run, then creates KILLED."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from e2b import Sandbox


def program(number):
    """Returns whether it began after the kill. Only those must succeed."""
    is_after_kill = Path(os.environ["KILLED"]).exists()
    try:
        with Sandbox.create("base") as sandbox:
            assert sandbox.commands.run(f"echo {number}", timeout=30).stdout == f"{number}\n"
    except Exception:
        if is_after_kill:
            raise
    return is_after_kill


def test_programs_that_begin_after_the_kill_succeed():
    with ThreadPoolExecutor(16) as pool:
        assert sum(pool.map(program, range(200))) >= 100
