"""Fuzzes one HTTP listener with generated requests, and checks the status of its responses."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import Mapping, Sequence

import aiohttp
import yarl

from chaos.fuzz.findings import Findings
from chaos.fuzz.openapi_requests import Request, Requests

# Statuses that any HTTP server may return for a request that it can't parse, or for an unknown path.
GENERIC = frozenset((400, 404, 405, 408, 411, 413, 414, 415, 417, 431))
REQUEST_ID = "X-Openstack-Request-Id"
_CLIENTS = 8
_TIMEOUT_S = 30.0
_RESPONSE_BYTES_MAX = 100_000
_SHOWN_BYTES_MAX = 1500


class HttpListener:
    """A fuzzer of one HTTP listener, which sends each request through a random session of `callers`.

    A response must have a documented or generic status, and must not be an internal error. `refused` describes the
    refused requests by request ID. The response bodies of the operations in `endless` are not read.
    """

    def __init__(
        self,
        name: str,
        url: str,
        callers: Mapping[str, aiohttp.ClientSession],
        requests: Requests,
        findings: Findings,
        chance: random.Random,
        *,
        endless: Sequence[str] = (),
    ) -> None:
        self._name = name
        self._url = url
        self._callers = callers
        self._requests = requests
        self._findings = findings
        self._chance = chance
        self._endless = endless
        self._number = 0
        self.refused: dict[str, str] = {}

    async def send(self, count: int) -> None:
        """Send `count` requests, several at a time."""
        remaining = iter(range(count))

        async def client() -> None:
            for _ in remaining:
                await self._send_one()
                self._findings.inputs[self._name] += 1

        await asyncio.gather(*(client() for _ in range(_CLIENTS)))

    async def _send_one(self) -> None:
        request = self._requests.make()
        caller = self._chance.choice(list(self._callers))
        self._number += 1
        request_id = f"req-{self._number:08x}-0000-4000-8000-{self._chance.getrandbits(48):012x}"
        for is_last_attempt in (False, True):
            try:
                await self._request(request, caller, request_id)
                return
            except (aiohttp.ServerDisconnectedError, ConnectionResetError, aiohttp.ClientOSError) as error:
                # A reused connection may close just when the request is sent; a new connection must not.
                if is_last_attempt:
                    self._report(request, caller, f"no response: {type(error).__name__} {error}")
            except (aiohttp.ClientError, TimeoutError, ValueError) as error:
                # A server that can't read a request line doesn't know that it was HEAD, and sends a body.
                if request.method != "HEAD":
                    self._report(request, caller, f"no response: {type(error).__name__} {error}")
                return

    async def _request(self, request: Request, caller: str, request_id: str) -> None:
        async with self._callers[caller].request(
            request.method,
            yarl.URL(self._url + request.path, encoded=True),
            data=request.body,
            headers={**request.headers, REQUEST_ID: request_id},
            allow_redirects=False,
            timeout=aiohttp.ClientTimeout(_TIMEOUT_S),
        ) as response:
            status = response.status
            self._findings.statuses[f"{self._name} {status}"] += 1
            if 400 <= status < 500:
                self.refused[response.headers.get(REQUEST_ID, request_id)] = f"{status} {_describe(request, caller)}"
            body = b"" if request.operation in self._endless else await response.content.read(_RESPONSE_BYTES_MAX)
            if status == 500 or (status not in GENERIC and status not in self._requests.documented(request.operation)):
                self._report(request, caller, f"{status} {body[:300]!r}")
        if status < 300 and body[:1] in (b"{", b"["):
            try:
                self._requests.learn(json.loads(body))
            except ValueError:
                return

    def _report(self, request: Request, caller: str, problem: str) -> None:
        self._findings.report(
            f"{self._name} {request.operation} {problem[:40]}",
            f"{self._name}: {problem}; {_describe(request, caller)}",
        )


def _describe(request: Request, caller: str) -> str:
    """Describe a request in enough detail to reproduce it. Long parts are truncated."""
    return (
        f"{request.method} {request.path[:_SHOWN_BYTES_MAX]} by {caller}, headers {dict(request.headers)!r:.600}, "
        f"body {(request.body or b'')[:_SHOWN_BYTES_MAX]!r}"
    )
