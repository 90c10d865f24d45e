"""Aborts interrupted multipart uploads, whose parts would otherwise stay in the bucket, invisible but billed.

obstore can't do this, so this module sends the two requests itself, with version 4 signatures.
"""

import hashlib
import hmac
import ssl
from collections.abc import Mapping
from datetime import UTC, datetime
from urllib.parse import quote, urlsplit
from xml.etree import ElementTree

import aiohttp
from yarl import URL

from zonegw.config.limits import Limits
from zonegw.config.stores import S3Config
from zonegw.errors import DataUnavailable
from zonegw.remote_answers import whole_body
from zonegw.stores.secret import secret

NOTHING = hashlib.sha256(b"").hexdigest()
# No such upload, or a server without multipart uploads.
NONE_THERE = frozenset({404, 501})


class UnfinishedUploads:
    """The interrupted uploads of one bucket."""

    def __init__(self, config: S3Config, limits: Limits) -> None:
        self._config = config
        self._limits = limits
        self._session: aiohttp.ClientSession | None = None

    async def abort(self, key: str) -> None:
        """Abort the uploads of a key. Raises DataUnavailable."""
        for upload in await self._of(key):
            await self._ask("DELETE", key, {"uploadId": upload})

    async def _of(self, key: str) -> list[str]:
        document = await self._ask("GET", "", {"prefix": key, "uploads": ""})
        if not document:
            return []
        try:
            uploads = ElementTree.fromstring(document).iterfind("{*}Upload")
        except ElementTree.ParseError as error:
            raise DataUnavailable(
                f"store {self._config.name} returned an invalid list of uploads", cause=error
            ) from error
        return [row.findtext("{*}UploadId", "") for row in uploads if row.findtext("{*}Key") == key]

    async def _ask(self, method: str, key: str, query: Mapping[str, str]) -> bytes:
        config = self._config
        base = urlsplit(config.endpoint)
        parts = [part for part in (base.path.strip("/"), "" if config.virtual_hosted else config.bucket, key) if part]
        path, text = "/" + "/".join(parts), _encoded(query)
        headers = signed(method, base.netloc, path, text, self._config, datetime.now(UTC))
        url = URL(f"{base.scheme}://{base.netloc}{path}?{text}", encoded=True)
        try:
            async with self._http().request(method, url, headers=headers, allow_redirects=False) as answer:
                body = await whole_body(answer)
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            raise DataUnavailable(f"store {config.name} can't be reached", cause=error) from error
        if answer.status in NONE_THERE:
            return b""
        if answer.status not in (200, 204):
            raise DataUnavailable(f"store {config.name} can't list or abort uploads ({answer.status})")
        return body

    def _http(self) -> aiohttp.ClientSession:
        if self._session is None:
            timeout = aiohttp.ClientTimeout(total=self._limits.store_idle_max_s)
            # Without a file, the system's authorities.
            trusted = ssl.create_default_context(cafile=self._config.ca_file)
            self._session = aiohttp.ClientSession(timeout=timeout, connector=aiohttp.TCPConnector(ssl=trusted))
        return self._session

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()


def _encoded(query: Mapping[str, str]) -> str:
    """The query in its canonical form, which is signed."""
    return "&".join(f"{quote(name, safe='')}={quote(value, safe='')}" for name, value in sorted(query.items()))


def signed(method: str, host: str, path: str, query: str, config: S3Config, now: datetime) -> dict[str, str]:
    """The signed headers of a request without a body."""
    day, at = now.strftime("%Y%m%d"), now.strftime("%Y%m%dT%H%M%SZ")
    headers = {"host": host, "x-amz-content-sha256": NOTHING, "x-amz-date": at}
    names = ";".join(headers)
    lines = "".join(f"{name}:{value}\n" for name, value in headers.items())
    canonical = "\n".join([method, quote(path), query, lines, names, NOTHING])
    scope = f"{day}/{config.region}/s3/aws4_request"
    to_sign = "\n".join(["AWS4-HMAC-SHA256", at, scope, hashlib.sha256(canonical.encode()).hexdigest()])
    key = f"AWS4{secret(config.secret_key_file)}".encode()
    for part in (day, config.region, "s3", "aws4_request", to_sign):
        key = hmac.digest(key, part.encode(), "sha256")
    credential = f"Credential={config.access_key}/{scope}, SignedHeaders={names}, Signature={key.hex()}"
    return headers | {"Authorization": f"AWS4-HMAC-SHA256 {credential}"}
