"""The server behind E2B's `run_code`. It runs inside the sandboxes of the template code-interpreter-v1."""
