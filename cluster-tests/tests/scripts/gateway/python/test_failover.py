"""Twenty identical creates. `gateway::e2b` kills the leader while they are in flight, then creates GATE."""

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from e2b import Sandbox


def create(_):
    sandbox = Sandbox.create("gated", metadata={"same": "for all"}, request_timeout=240)
    assert Path(os.environ["GATE"]).exists(), "the create returned before the leader was killed"
    return sandbox.sandbox_id


def test_each_create_gets_its_own_sandbox():
    Path(os.environ["OWNERS"]).touch()  # Starts the timeout for the creates.
    with ThreadPoolExecutor(20) as pool:
        ids = list(pool.map(create, range(20)))
    assert len(set(ids)) == 20
    assert sorted(info.sandbox_id for info in Sandbox.list().next_items()) == sorted(ids)
    Path(os.environ["OWNERS"]).write_text("\n".join(ids))
