"""Lets the trials of a task share their preparation."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from weakref import WeakValueDictionary


class Cache:
    """Results by key. The task's files must not change while it is in use."""

    def __init__(self) -> None:
        self._results: dict[Hashable, str] = {}
        self._locks: WeakValueDictionary[Hashable, asyncio.Lock] = WeakValueDictionary()

    async def get(self, key: Hashable, compute: Callable[[], Awaitable[str]]) -> str:
        """One caller computes the result. If it fails or is cancelled, the next one tries."""
        async with self._locks.setdefault(key, asyncio.Lock()):
            if key not in self._results:
                self._results[key] = await compute()
            return self._results[key]

    def clear(self) -> None:
        self._results.clear()
