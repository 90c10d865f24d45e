"""Counts commands that the state machine refused because of a bug in this release. Every peer refuses the same ones."""

from __future__ import annotations

import logging

from raftreg.service.problems import Problem

logger = logging.getLogger(__name__)


class FailedCommands:
    """The number of commands that failed unexpectedly in apply since this process started, with the latest error."""

    def __init__(self) -> None:
        self.count = 0
        self.problem = Problem("failed commands", logger, level=logging.DEBUG)

    def add(self, sentence: str) -> None:
        self.count += 1
        self.problem.set(
            f"commands that failed in apply since the start: {self.count}; {sentence}; report it with the log"
        )
