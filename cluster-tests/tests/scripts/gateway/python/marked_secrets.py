"""Passes marked secrets through E2B's SDK. `gateway/secrets.rs` then searches for them."""

import os

from e2b_code_interpreter import Sandbox

MARK = os.environ.get("SANDKEEPER_TEST_MARK", "")


def test_secrets_pass():
    box = Sandbox.connect(os.environ["SANDKEEPER_TEST_SANDBOX"])
    assert MARK in box.commands.run("echo $API_KEY", envs={"API_KEY": f"e2b-env-{MARK}"}).stdout
    assert MARK in box.commands.run("echo $FLAG").stdout
    box.commands.run(f"true {os.environ['E2B_API_KEY']} {box._envd_access_token}")
    box.files.write("notes", f"e2b-file-{MARK}")
    assert MARK in box.files.read("notes")
    # The image has no Git, so this stands in for it.
    git = "printf '#!/bin/sh\\nexit 0\\n' > /bin/git; chmod +x /bin/git"
    box.commands.run(git, user="root")
    box.git.clone("https://localhost:1/a.git", username="me", password=f"e2b-clone-{MARK}")
    box.git.dangerously_authenticate("me", f"e2b-login-{MARK}")
    assert MARK in box.run_code(f"e2b_cell(api_key='e2b-cell-{MARK}')").logs.stdout[0]
