"""Collects how the request log classifies the writes of an API's routes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager

from raftreg.service.logs import REQUESTS

WRITES = ("POST", "PUT", "PATCH", "DELETE")


class Outcomes(logging.Handler):
    """The outcomes of the logged requests to one listener, which `api` names."""

    def __init__(self, api: str) -> None:
        super().__init__()
        self._api = api
        self._logged: list[tuple[str, str]] = []

    def emit(self, record: logging.LogRecord) -> None:
        fields = vars(record)["fields"]
        if fields.get("api") == self._api:
            self._logged.append((fields["method"], fields["outcome"]))

    async def take(self, method: str) -> str:
        """Wait for the line of the request that was just sent, and return its outcome."""
        async with asyncio.timeout(10):
            while not (outcomes := [outcome for logged, outcome in self._logged if logged == method]):  # noqa: ASYNC110
                await asyncio.sleep(0.001)
        self._logged.clear()
        return outcomes[-1]


@contextmanager
def outcomes_of(api: str) -> Iterator[Outcomes]:
    """Collect the outcomes of all requests, including reads, during the block."""
    outcomes = Outcomes(api)
    level = REQUESTS.level
    REQUESTS.setLevel(logging.DEBUG)
    REQUESTS.addHandler(outcomes)
    try:
        yield outcomes
    finally:
        REQUESTS.removeHandler(outcomes)
        REQUESTS.setLevel(level)
