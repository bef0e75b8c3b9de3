"""The kernels. Each runs in a process of its own."""

import sys

# ipykernel would load the debugger, which slows its start and which no client can reach.
sys.modules["debugpy"] = None  # type: ignore[assignment]
