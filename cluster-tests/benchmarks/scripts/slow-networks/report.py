"""Times operations and prints the results."""

import time
from collections.abc import Callable

Operation = Callable[[], object]


def seconds(operation: Operation) -> float:
    start = time.perf_counter()
    operation()
    return time.perf_counter() - start


def heading(text: str) -> None:
    print(f"\n{text}", flush=True)


def row(name: str, value: str, detail: str = "") -> None:
    print(f"  {name:<28}{value:>8}   {detail}".rstrip(), flush=True)
