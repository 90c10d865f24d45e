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
from zonegw.http_client.external import create_tls_context
from zonegw.stores.connection import Connection, Request
from zonegw.stores.swift_auth import Access, login_of

logger = logging.getLogger(__name__)


class SwiftConnection(Connection):
    """The HTTP client of one store for its Swift account. It logs in, and renews the token as needed."""

    def __init__(self, config: SwiftConfig, limits: Limits) -> None:
        super().__init__(config.name, limits, create_tls_context(config.ca_file))
        self._login = login_of(config)
        self._access: Access | None = None
        self._until = 0.0
        self._logging_in = asyncio.Lock()
        self._has_logged_refusal = False

    async def _send_authorized(self, request: Request) -> aiohttp.ClientResponse:
        """Send the request with a token. If Swift refuses a cached token, log in again and resend once, if possible."""
        before = self._access
        response = await self._send_once(request)
        if response.status != 401 or before is None:
            return response
        if self._access is before:
            self._access = None
        if not request.is_repeatable():
            return response
        response.close()
        return await self._send_once(request)

    async def _send_once(self, request: Request) -> aiohttp.ClientResponse:
        access = await self._ensure_login()
        token = {} if access.token is None else {"X-Auth-Token": access.token}
        return await self._send(request, str(URL(access.url)), token, expect100=request.body is not None)

    def _explain_error(self, response: aiohttp.ClientResponse, text: str) -> tuple[int, str]:
        """Return the HTTP status to treat an error response as, and a description for operators.

        The description includes the transaction ID, which identifies the request in Swift's logs.
        """
        summary = f"{response.status} {text}".strip()
        transaction = response.headers.get("X-Trans-Id", "unknown")
        status = 503 if response.status == 422 else response.status  # 422: the data were corrupted in transit, so retry
        return status, f"Swift returned {summary} (transaction {transaction})"

    # Logging in.

    async def _ensure_login(self) -> Access:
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
            if not self._has_logged_refusal:
                logger.error(
                    "store %s: %s; correct the credentials in zonegw.toml or in the secret's file", self._name, error
                )
            self._has_logged_refusal = True
            raise
        self._has_logged_refusal = False
        return access
