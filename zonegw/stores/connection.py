"""HTTP code that the Swift and S3 stores share: timeouts, retries, range reads and the translation of errors."""

import asyncio
import logging
import ssl
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any
from urllib.parse import quote

import aiohttp
from yarl import URL

from raftreg.wan.outgoing import HttpConnector
from zonegw.config.limits import Limits
from zonegw.errors import DataUnavailable, GatewayError, NotFound, StorageFull
from zonegw.http_client.external import refused_certificate
from zonegw.http_client.responses import TooLong, whole_body
from zonegw.stores.resuming import resumed
from zonegw.stores.retries import TRANSIENT, Retries, Temporary, Unanswered
from zonegw.stores.sending import Body

logger = logging.getLogger(__name__)

FULL = frozenset({413, 507})
FINE = frozenset({200, 201, 202, 204, 206})
# The name, or name prefix, of the objects that health checks write. Image data never get such a name.
PROBE = "zonegw-check"


@dataclass(frozen=True, slots=True)
class Request:
    """An HTTP request to a data store. `path` is not URL-quoted. `also` lists the error statuses that the caller
    accepts as a normal response.
    """

    method: str
    path: str
    headers: Mapping[str, str] | None = None
    params: Mapping[str, str] | None = None
    body: Body | None = None
    data: bytes | None = None
    also: tuple[int, ...] = ()

    @property
    def is_write(self) -> bool:
        return self.method in ("PUT", "POST")

    @property
    def query(self) -> str:
        """The query string, in the canonical form that S3 signatures require."""
        pairs = sorted((self.params or {}).items())
        return "&".join(f"{quote(name, safe='')}={quote(value, safe='')}" for name, value in pairs)

    def is_repeatable(self) -> bool:
        return self.body is None or not self.body.is_spent


def unix_time(text: str) -> float:
    """Convert an ISO 8601 time from a store's listing to Unix time. UTC is the default zone. Raises ValueError."""
    time = datetime.fromisoformat(text)
    return time.replace(tzinfo=time.tzinfo or UTC).timestamp()


class Connection(ABC):
    """The base class for the HTTP client of one data store.

    Failed requests raise NotFound, StorageFull or DataUnavailable.
    """

    def __init__(self, name: str, limits: Limits, tls: ssl.SSLContext) -> None:
        self._name = name
        self._limits = limits
        self._tls = tls
        self._retries = Retries(limits)
        self._session: aiohttp.ClientSession | None = None
        # Set when a request fails for any reason other than a missing object.
        self.failed = asyncio.Event()

    @abstractmethod
    async def _send_authorized(self, request: Request) -> aiohttp.ClientResponse:
        """Add the store's credentials to the request, and send it through `_send`."""

    @abstractmethod
    def _explain_error(self, response: aiohttp.ClientResponse, text: str) -> tuple[int, str]:
        """Interpret an error response with the body `text`. Return the HTTP status to treat it as, and a description
        for operators.
        """

    @asynccontextmanager
    async def request(
        self,
        method: str,
        path: str,
        *,
        headers: Mapping[str, str] | None = None,
        params: Mapping[str, str] | None = None,
        body: Body | None = None,
        data: bytes | None = None,
        also: tuple[int, ...] = (),
        attempts: int | None = None,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request with retries, and yield the response. `path` is relative to the account or bucket.

        An error status raises an exception, unless it is listed in `also`.
        """
        request = Request(method, path, headers, params, body, data, also)
        try:
            response = await self._retries.run(
                partial(self._attempt, request),
                is_write=request.is_write,
                attempts=attempts,
                is_repeatable=request.is_repeatable,
            )
            async with response:
                with self.translate_errors():
                    yield response
        finally:
            if body is not None:
                await body.wait_until_released()

    async def read_body(self, request: Request, attempts: int | None = None) -> bytes:
        """Send the request with retries, and return the whole response body; b"" if the status is in `request.also`."""
        return await self._retries.run(partial(self._read_body, request), is_write=request.is_write, attempts=attempts)

    async def _read_body(self, request: Request) -> bytes:
        async with await self._attempt(request) as response:
            with self.translate_errors():
                body = b"" if response.status in request.also else await whole_body(response)
            if self._is_failure(body):
                raise self._refusal(request, response, body.strip())
            return body

    def _is_failure(self, body: bytes) -> bool:
        """Return whether a response body reports an error despite a successful status. Subclasses may override this."""
        return False

    async def size(self, path: str) -> int | None:
        """Return the size of an object in bytes, or None if it doesn't exist."""
        async with self.request("HEAD", path, also=(404,)) as response:
            if response.status != 404 and response.content_length is None:
                raise DataUnavailable(f"store {self._name} returned no Content-Length for an object")
            return None if response.status == 404 else response.content_length

    def read(self, path: str, start: int, end: int) -> AsyncGenerator[bytes]:
        """Stream an object's bytes from `start` up to `end`, and resume if the connection breaks."""
        return resumed(
            self._name, lambda offset: self._read_range(path, offset, end), start, end, self._limits.fetch_attempts_max
        )

    async def _read_range(self, path: str, start: int, end: int) -> AsyncGenerator[bytes]:
        async with self.request("GET", path, headers={"Range": f"bytes={start}-{end - 1}"}, also=(416,)) as response:
            if response.status != 206:
                raise DataUnavailable(f"store {self._name} sent no range from byte {start} on (HTTP {response.status})")
            if not response.headers.get("Content-Range", "").startswith(f"bytes {start}-"):
                raise DataUnavailable(f"store {self._name} returned a wrong range for a read from byte {start}")
            async for piece in response.content.iter_any():
                yield piece

    async def _attempt(self, request: Request) -> aiohttp.ClientResponse:
        with self.translate_errors(request.body):
            response = await self._send_authorized(request)
            if response.status in FINE or response.status in request.also:
                return response
            try:
                text = b""
                max_bytes = self._limits.store_complaint_max_bytes
                while piece := await response.content.read(max_bytes - len(text)):
                    text += piece
            finally:
                response.close()
        raise self._refusal(request, response, text)

    async def _send(
        self, request: Request, base: str, credentials: Mapping[str, str], **options: Any
    ) -> aiohttp.ClientResponse:
        """Send the request once, with the `credentials` headers. `base` is the quoted URL of the account or bucket."""
        path = f"/{quote(request.path)}" if request.path else ""
        url = URL(f"{base}{path}?{request.query}", encoded=True)
        # A redirect would take the credentials elsewhere, and the page there would count as the store's confirmation.
        options |= {"headers": {**(request.headers or {}), **credentials}, "allow_redirects": False}
        if request.is_write:  # the store responds only after it has replicated the data, or joined the parts
            options["timeout"] = self._timeout(self._limits.store_put_wait_max_s)
        if request.body is not None:
            return await request.body.send(self._http(), request.method, url, **options)
        return await self._http().request(request.method, url, data=request.data, **options)

    @contextmanager
    def translate_errors(self, body: Body | None = None) -> Iterator[None]:
        """Convert connection errors and response-parsing errors in the block into gateway errors.

        An error that the source of `body` raised passes unchanged.
        """
        try:
            yield
        except (aiohttp.ClientError, OSError, ValueError, LookupError, TypeError, RecursionError, SyntaxError) as error:
            if body is not None and error is body.problem:
                raise
            raise self._failure(error) from None

    def _failure(self, error: Exception) -> GatewayError:
        self.failed.set()
        unreachable = f"store {self._name} can't be reached"
        if isinstance(error, PermissionError):
            return DataUnavailable(f"store {self._name} denies access to this gateway", cause=error)
        if isinstance(error, aiohttp.ClientConnectorCertificateError):
            return DataUnavailable(unreachable, cause=refused_certificate(error))
        if isinstance(error, aiohttp.ClientResponseError):  # its text may have the password of the proxy
            source = "the HTTP proxy" if isinstance(error, aiohttp.ClientHttpProxyError) else "invalid response"
            return Unanswered(unreachable, cause=f"{source}: {error.status} {error.message:.200}")
        if isinstance(error, aiohttp.ClientError | OSError) and not isinstance(error, TooLong):
            return Unanswered(unreachable, cause=error)
        return DataUnavailable(f"store {self._name} returned an invalid response", cause=f"{error!r:.200}")

    def _refusal(self, request: Request, response: aiohttp.ClientResponse, text: bytes) -> GatewayError:
        """Return the gateway error for an error response with the body `text`."""
        status, cause = self._explain_error(response, " ".join(text.decode(errors="replace").split()))
        cause = f"{request.method} /{request.path}: {cause}"
        store = f"store {self._name}"
        if status == 404 and not request.is_write and not request.params:
            return NotFound("the image's data are gone")
        self.failed.set()
        if status in TRANSIENT:
            wait = response.headers.get("Retry-After", "")
            return Temporary(f"{store} is unavailable", cause=cause, wait_s=float(wait) if wait.isdecimal() else 0)
        logger.warning("%s: %s", store, cause)
        if status in FULL:
            return StorageFull(f"{store} is full or over its quota; nothing was kept of this upload", cause=cause)
        if status in (401, 403):
            advice = "check the credentials and their permissions"
            return DataUnavailable(f"{store} denies access to this gateway", cause=f"{cause}; {advice}")
        return DataUnavailable(f"{store} is unavailable", cause=cause)

    def _http(self) -> aiohttp.ClientSession:
        if self._session is None:
            self._session = aiohttp.ClientSession(
                timeout=self._timeout(self._limits.store_idle_max_s),
                headers={"Accept-Encoding": "identity"},
                connector=HttpConnector(self._tls, limit=0),
                auto_decompress=False,
            )
        return self._session

    def _timeout(self, read_s: float) -> aiohttp.ClientTimeout:
        limits = self._limits  # `connect` includes the response of a proxy
        return aiohttp.ClientTimeout(
            total=None,
            connect=limits.store_connect_max_s + limits.store_idle_max_s,
            sock_connect=limits.store_connect_max_s,
            sock_read=read_s,
        )

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
