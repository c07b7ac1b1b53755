"""Collects the results, and formats them as Markdown."""

import sys
import time

# The heading and the number of decimals of each column.
COLUMNS = {
    "seconds": ("duration (s)", 1),
    "rate": ("puts/s", 0),
    "p99": ("put p99 (ms)", 1),
    "max": ("put max (ms)", 0),
    "failed": ("failed puts", 0),
    "growth": ("database growth (MiB)", 0),
    "cores": ("follower's CPU (cores)", 3),
    "rss": ("follower's peak RSS (MiB)", 0),
    "delay": ("longest save delay (s)", 1),
    "gaps": ("gaps", 0),
}
# By column, a measurement or its limit.
Figures = dict[str, float]


class Report:
    def __init__(self) -> None:
        self.start = time.monotonic()
        self.rows = [["phase", *(heading for heading, _ in COLUMNS.values())], ["---"] * (len(COLUMNS) + 1)]
        self.notes: list[str] = []
        self.failed = False

    def progress(self, text: str) -> None:
        print(f"{time.monotonic() - self.start:.0f} s: {text}", file=sys.stderr)

    def note(self, text: str) -> None:
        self.notes.append(text)
        self.progress(text)

    def require(self, holds: bool, problem: str) -> None:
        if not holds:
            self.failed = True
            self.note(f"**Missed:** {problem}.")

    def add(self, phase: str, figures: Figures, limits: Figures) -> None:
        cells = [f"{figures[name]:.{digits}f}" if name in figures else "" for name, (_, digits) in COLUMNS.items()]
        self.rows.append([phase, *cells])
        self.progress(" | ".join(self.rows[-1]))
        for name, limit in limits.items():
            self.require(figures[name] <= limit, f"{phase}: {COLUMNS[name][0]} above {limit}")

    def markdown(self) -> str:
        return "\n".join([*(f"| {' | '.join(row)} |" for row in self.rows), "", *(f"- {note}" for note in self.notes)])
