"""What the adapters for Harbor and Inspect share. It needs Python 3.11 and asyncio."""
