"""Reads the sandbox's variables. A warm instance gets them at its claim, after this server has started."""

import asyncio
import json

SUPERVISOR = ("127.0.0.1", 49983)
TIMEOUT_SECONDS = 10
# These describe the default user of commands, and kernels run as root.
IDENTITY = ("HOME", "USER", "LOGNAME")


async def _fetch() -> bytes:
    reader, writer = await asyncio.open_connection(*SUPERVISOR)
    try:
        writer.write(b"GET /envs HTTP/1.0\r\n\r\n")
        return await reader.read()
    finally:
        writer.close()


async def of_sandbox() -> dict[str, str] | None:
    """Returns None if the supervisor does not respond, as in a build step or on the host's network."""
    try:
        response = await asyncio.wait_for(_fetch(), TIMEOUT_SECONDS)
        variables: dict[str, str] = json.loads(response.partition(b"\r\n\r\n")[2])
    except (OSError, ValueError, asyncio.TimeoutError):
        return None
    return {name: value for name, value in variables.items() if name not in IDENTITY}
