"""Takes samples in turns, so that drift in the machine's speed affects all sides alike."""

import os
import statistics
from collections import defaultdict
from collections.abc import Callable, Mapping

ROUNDS = int(os.environ.get("ROUNDS", "7"))

# The figures of one turn, by their names.
Sample = Mapping[str, float]


def compare(sides: Mapping[str, Callable[[], Sample]]) -> None:
    """Prints each side's figures, and those of the first side divided by them. A first round warms up."""
    figures: dict[str, dict[str, list[float]]] = defaultdict(lambda: {name: [] for name in sides})
    order = list(sides)
    for side in sides.values():
        side()
    for _ in range(ROUNDS):
        order.append(order.pop(0))
        for name in order:
            for figure, value in sides[name]().items():
                figures[figure][name].append(value)

    for figure, by_side in figures.items():
        print(f"\n{figure}, median (range) of {ROUNDS} rounds")
        ours = next(iter(by_side.values()))
        for name, values in by_side.items():
            ratios = [mine / theirs for mine, theirs in zip(ours, values, strict=True)]
            ratio = "" if values is ours else f"ours / this: {_spread(ratios)}"
            print(f"  {name:<32}{_spread(values):<24}{ratio}".rstrip(), flush=True)


def _spread(values: list[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f}-{max(values):.2f})"
