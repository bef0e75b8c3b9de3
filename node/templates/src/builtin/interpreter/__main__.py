"""Starts the default Python kernel, and then listens. An open port therefore means ready."""

import asyncio
import os

from .contexts import Contexts
from .routes import application

PORT = 49999
MAX_REQUEST_BYTES = 64 << 20
PRELOAD = '[__import__(name) for name in ("numpy", "pandas", "matplotlib.pyplot")]'


async def serve() -> None:
    contexts = Contexts()
    # Sandboxes that continue from a golden instance then need not import these.
    await contexts.default("python").start(PRELOAD if os.environ.get("SANDKEEPER_SAVE_MEMORY") else "")
    contexts.default("javascript")
    # The server checks no token. Gateways reach a sandbox's loopback interface.
    application(contexts).listen(PORT, "127.0.0.1", max_buffer_size=MAX_REQUEST_BYTES)
    await asyncio.Event().wait()


asyncio.run(serve())
