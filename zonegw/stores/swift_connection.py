"""Sends authenticated requests to one Swift account.

A body is sent after Swift's `100 Continue`, which follows its checks of token, container, quota and rate. So these
refusals can be retried even with a stream.
"""

import asyncio
import logging
import time

import aiohttp
from yarl import URL

from zonegw.config.limits import Limits
from zonegw.config.stores import SwiftConfig
from zonegw.http_client.outside import trusting
from zonegw.stores.connection import Connection, Request
from zonegw.stores.swift_auth import Access, login_of

logger = logging.getLogger(__name__)


class SwiftConnection(Connection):
    """The HTTP client of one store for its Swift account. It logs in, and renews the token as needed."""

    def __init__(self, config: SwiftConfig, limits: Limits) -> None:
        super().__init__(config.name, limits, trusting(config.ca_file))
        self._login = login_of(config)
        self._access: Access | None = None
        self._until = 0.0
        self._logging_in = asyncio.Lock()
        self._complained = False

    async def _authorized(self, request: Request) -> aiohttp.ClientResponse:
        """Send the request with a token. If Swift refuses a cached token, log in again and resend once, if possible."""
        before = self._access
        answer = await self._once(request)
        if answer.status != 401 or before is None:
            return answer
        if self._access is before:
            self._access = None
        if not request.is_repeatable():
            return answer
        answer.close()
        return await self._once(request)

    async def _once(self, request: Request) -> aiohttp.ClientResponse:
        access = await self._logged_in()
        token = {} if access.token is None else {"X-Auth-Token": access.token}
        return await self._send(request, str(URL(access.url)), token, expect100=request.body is not None)

    def _explained(self, answer: aiohttp.ClientResponse, text: str) -> tuple[int, str]:
        """Return the HTTP status to treat an error response as, and a description for operators.

        The description includes the transaction ID, which identifies the request in Swift's logs.
        """
        answered = f"{answer.status} {text}".strip()
        transaction = answer.headers.get("X-Trans-Id", "unknown")
        status = 503 if answer.status == 422 else answer.status  # 422: the data were corrupted in transit, so retry
        return status, f"Swift answered {answered} (transaction {transaction})"

    # Logging in.

    async def _logged_in(self) -> Access:
        async with self._logging_in:
            if self._access is None or time.monotonic() > self._until:
                self._access = await self._log_in()
                left = self._access.left_s
                self._until = float("inf") if left is None else time.monotonic() + left * 0.9
            return self._access

    async def _log_in(self) -> Access:
        try:
            access = await self._login(self._http())
        except PermissionError as error:
            if not self._complained:
                logger.error(
                    "store %s: %s; correct the credentials in zonegw.toml or in the secret's file", self._name, error
                )
            self._complained = True
            raise
        self._complained = False
        return access
