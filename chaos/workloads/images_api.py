"""A client of a zone's Images API."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any, Self

import aiohttp

from chaos.cluster.cluster import Zone
from raftreg.protocol.http_once import send_once

Image = dict[str, Any]
"""An image as the Images API shows it."""

# The timeout of one request. A gateway responds from its own disk.
REQUEST_TIMEOUT_S = 15.0
RETRY_PAUSE_S = 0.2
LIST_PAGE = 1000
# Statuses after which a request is repeated.
RETRIED = (429, 502, 503, 504)
OCTETS = {"Content-Type": "application/octet-stream"}
PATCH = {"Content-Type": "application/openstack-images-v2.1-json-patch"}


def sized_octets(data: bytes) -> dict[str, str]:
    """Return the headers of an upload that states its size, as the `openstack` command does.

    Without the size, a gateway may refuse the data as a truncated retry after a failure or a restart.
    """
    return {**OCTETS, "X-OpenStack-Image-Size": str(len(data))}


class ImagesApiError(Exception):
    """A request to the Images API was refused or did not succeed in time. The message contains any response."""


class RefusedAfterUnknown(ImagesApiError):
    """A request was refused, but an earlier attempt of it may have taken effect."""


@dataclass(frozen=True)
class ApiResponse:
    """An HTTP response of a gateway or its balancer, with the complete body."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def is_indefinite(self) -> bool:
        """Whether a failed request may have taken effect. A gateway's 503 is definite, a balancer's own is not."""
        return self.status in (500, 502, 504) or (self.status == 503 and "X-Zonegw-State" not in self.headers)

    def document(self) -> Any:
        return json.loads(self.body) if self.body else {}


class ImagesApi:
    """A client of one zone's Images API, with the token of one tenant. Use it as an async context manager.

    Unless stated otherwise, methods raise aiohttp.ClientError, OSError or TimeoutError when there is no response.
    """

    def __init__(self, zone: Zone, timeout_s: float = REQUEST_TIMEOUT_S) -> None:
        self.url = zone.url
        self._token = zone.token
        self._timeout_s = timeout_s
        self._status_token = zone.status_token or zone.token
        self._http: aiohttp.ClientSession | None = None

    async def __aenter__(self) -> Self:
        credentials = {"X-Auth-Token": self._token} if self._token else {}
        self._http = aiohttp.ClientSession(
            headers={**credentials, "X-Zonegw-Attributes": "all"},
            timeout=aiohttp.ClientTimeout(total=self._timeout_s),
            middlewares=(send_once,),
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._http is not None:
            await self._http.close()

    async def request(self, method: str, path: str, **options: Any) -> ApiResponse:
        """Send one request without retries, and return the response, whatever its status."""
        if self._http is None:
            raise RuntimeError("the ImagesApi client is not open; use it in `async with`")
        async with self._http.request(method, self.url + path, **options) as response:
            return ApiResponse(response.status, response.headers, await response.read())

    async def expect(self, status: int, method: str, path: str, **options: Any) -> ApiResponse:
        """Send one request and return the response. Raises ImagesApiError unless it has the given `status`."""
        response = await self.request(method, path, **options)
        if response.status != status:
            raise self._refusal(method, path, response)
        return response

    def _refusal(self, method: str, path: str, response: ApiResponse) -> ImagesApiError:
        return ImagesApiError(f"{method} {self.url}{path} returned {response.status}: {response.body[:300]!r}")

    async def request_with_retries(
        self,
        method: str,
        path: str,
        uuid: str,
        is_done: Callable[[Image | None], bool] | None,
        *,
        patience_s: float,
        retried: Collection[int] = RETRIED,
        **options: Any,
    ) -> Image:
        """Retry a request about the image `uuid` until it succeeds, and return the JSON document of the response.

        After an attempt of unknown outcome, the image is read (None: no such image). If `is_done` accepts it, the image
        or {} is returned. Without `is_done`, a conflict (409) at a later attempt counts as success. Raises
        ImagesApiError for a refusal, and TimeoutError after `patience_s`.

        Such an attempt may also take effect between the read and the retry, and cause the retry's refusal. So the image
        is read again before a refusal counts, and the error is then RefusedAfterUnknown.
        """
        may_have_applied = False
        was_refused = False
        async with asyncio.timeout(patience_s):
            while True:
                try:
                    if may_have_applied and is_done is not None:
                        image = await self._image(uuid)
                        if is_done(image):
                            return image or {}
                    response = await self.request(method, path, **options)
                except (aiohttp.ClientError, TimeoutError, OSError):
                    may_have_applied = True
                else:
                    in_conflict = response.status == 409 and may_have_applied
                    if response.status < 300:
                        return dict(response.document())
                    if in_conflict and is_done is None:
                        return {}
                    if response.status not in retried and not in_conflict:
                        if not may_have_applied:
                            raise self._refusal(method, path, response)
                        if was_refused:
                            raise RefusedAfterUnknown(*self._refusal(method, path, response).args)
                        was_refused = True
                    may_have_applied |= response.is_indefinite
                await asyncio.sleep(RETRY_PAUSE_S)

    async def _image(self, uuid: str) -> Image | None:
        """Return the image, or None if it does not exist. Any other status raises TimeoutError, so that
        `request_with_retries` retries.
        """
        response = await self.request("GET", f"/v2/images/{uuid}")
        if response.status not in (200, 404):
            raise TimeoutError
        return None if response.status == 404 else dict(response.document())

    async def document(self, path: str, **options: Any) -> dict[str, Any]:
        """GET a JSON document. Raises ImagesApiError."""
        document: dict[str, Any] = (await self.expect(200, "GET", path, **options)).document()
        return document

    async def images(self, query: str = "") -> list[Image]:
        """Return the images on all pages of the tenant's list in this zone, with a `query`. Raises ImagesApiError."""
        images: list[Image] = []
        path: str | None = f"/v2/images?limit={LIST_PAGE}&{query}".rstrip("&")
        while path:
            page = await self.document(path)
            images += page["images"]
            path = page.get("next")
        return images

    async def status(self) -> dict[str, Any]:
        """Return the gateway's status document. Raises ImagesApiError."""
        return await self.document("/zonegw/v1/status", headers={"X-Auth-Token": self._status_token})

    async def download(self, uuid: str) -> tuple[str, int]:
        """Download an image's data, and return their SHA-512 and size. Raises ImagesApiError."""
        body = (await self.expect(200, "GET", f"/v2/images/{uuid}/file")).body
        return hashlib.sha512(body).hexdigest(), len(body)
