"""The request log of this process, as the JSON lines that a log collector gets."""

from __future__ import annotations

import json
import logging
from typing import Any

import pytest

from raftreg.service.log_output import JsonLines
from raftreg.service.logs import REQUESTS
from tests.harness.gateway import Zone, until

Line = dict[str, Any]


class RequestLines:
    def __init__(self, caplog: pytest.LogCaptureFixture) -> None:
        caplog.set_level(logging.INFO)
        self._caplog = caplog

    def text(self) -> str:
        """Return the whole log, including the lines that are not about requests."""
        return "\n".join(map(JsonLines("test").format, self._caplog.records))

    def having(self, **fields: object) -> list[Line]:
        """Return the request lines that have these fields."""
        lines = map(json.loads, self.text().splitlines())
        return [line for line in lines if line["logger"] == REQUESTS.name and line.items() >= fields.items()]

    async def one(self, **fields: object) -> Line:
        """Wait for the only line with these fields, and return it. A line is written after its response is sent."""
        await until(lambda: bool(self.having(**fields)), f"a line with {fields}", lambda: self.having()[-1:])
        (line,) = self.having(**fields)
        return line


async def id_of(zone: Zone, status: int, method: str, path: str, **options: Any) -> str:
    """Send a request, assert its status, and return its request ID."""
    async with zone.ask(method, path, **options) as response:
        assert response.status == status, await response.text()
        return response.headers["X-Openstack-Request-Id"]
