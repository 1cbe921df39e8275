"""Collects the results of all rounds, and prints them as Markdown tables."""

import math
import statistics
import sys
from collections import defaultdict

LABELS = ["store", "records", "event", "server"]


class Tables:
    def __init__(self) -> None:
        # The figures of each round, by column titles and then by row labels.
        self._tables: dict[
            tuple[str, ...], dict[tuple[str, ...], list[dict[str, float]]]
        ] = defaultdict(lambda: defaultdict(list))

    def add(
        self,
        store: str,
        records: int,
        server: str,
        event: str,
        figures: dict[str, float],
    ) -> None:
        """Figures with the same titles go into the same table. They are also printed to standard error at once."""
        labels = (store, f"{records:,}", event, server)
        self._tables[tuple(figures)][labels].append(figures)
        cells = [f"{title} {number(it)}" for title, it in figures.items()]
        print(" ".join(labels) + ":", ", ".join(cells), file=sys.stderr)

    def print(self) -> None:
        for titles, rows in self._tables.items():
            lines = [[*LABELS, *titles]]
            for labels, rounds in sorted(rows.items()):
                cells = [summary([it[title] for it in rounds]) for title in titles]
                lines.append([*labels, *cells])

            widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
            lines.insert(1, ["-" * width for width in widths])
            print()
            for line in lines:
                print("|", " | ".join(map(str.ljust, line, widths, strict=True)), "|")


def summary(values: list[float]) -> str:
    """Returns the range of the values, after their median if there are more than two."""
    lowest = number(min(values))
    highest = number(max(values))
    if lowest == highest:
        return lowest
    if len(values) == 2:
        return f"{lowest}-{highest}"
    return f"{number(statistics.median(values))} ({lowest}-{highest})"


def number(value: float) -> str:
    if math.isinf(value):
        return "never"
    if isinstance(value, int):
        return f"{value:,}"
    return f"{value:.2f}"
