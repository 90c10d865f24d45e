"""Counts commands that the state machine refused because of a bug in this release. Every peer refuses the same ones."""

from __future__ import annotations


class FailedCommands:
    """The number of commands that failed unexpectedly in apply since this process started, with the latest error."""

    def __init__(self) -> None:
        self.count = 0
        self._latest = ""

    def add(self, sentence: str) -> None:
        self.count += 1
        self._latest = sentence

    def errors(self) -> list[str]:
        if not self.count:
            return []
        return [f"commands that failed in apply since the start: {self.count}; {self._latest}; report it with the log"]
