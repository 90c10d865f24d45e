"""Requests to one S3 bucket, with version 4 signatures."""

import hashlib
import hmac
import re
from datetime import UTC, datetime
from urllib.parse import quote
from xml.etree import ElementTree

import aiohttp
from yarl import URL

from zonegw.config.limits import Limits
from zonegw.config.stores import S3Config
from zonegw.outside import proxy_for, trusting
from zonegw.stores.connection import Connection, Request
from zonegw.stores.secret import secret

NOTHING = hashlib.sha256(b"").hexdigest()
# The header with the digest of the body.
SHA256 = "x-amz-content-sha256"
# Error codes of a full bucket in Swift, Ceph and MinIO; AWS has none.
FULL = re.compile(r"<Code>(?:EntityTooLarge|QuotaExceeded|\w*StorageFull|InsufficientStorage)</Code>")
# Error codes after which a retry may succeed, whatever their status.
_AGAIN = re.compile(
    r"<Code>(?:SlowDown\w*|Throttl\w*|InternalError|ServiceUnavailable|RequestTimeout|OperationAborted|IncompleteBody"
    r"|BadDigest|XAmzContentSHA256Mismatch)</Code>"
)


class S3Connection(Connection):
    """The connection of one store to its bucket. A request with a `body` needs the header SHA256."""

    def __init__(self, config: S3Config, limits: Limits) -> None:
        tls = trusting(config.ca_file)
        if config.ca_file is not None:
            tls.load_default_certs()
        super().__init__(config.name, limits, tls)
        self._config = config

    async def xml(self, request: Request, root: str, attempts: int | None = None) -> ElementTree.Element:
        """The response, whose outer element must begin with `root`. It is empty for a status in `also`."""
        text = (await self.document(request, attempts)).strip()
        with self.translated():
            found = ElementTree.fromstring(text) if text or not request.also else ElementTree.Element(root)
            if not found.tag.rpartition("}")[2].startswith(root):
                raise ValueError(f"<{found.tag}> is no answer of S3: check `endpoint` and `virtual_hosted`")
            return found

    async def _authorized(self, request: Request) -> aiohttp.ClientResponse:
        config, endpoint, credentials = self._config, URL(self._config.endpoint), {}
        bucket = endpoint.path.rstrip("/") + ("" if config.virtual_hosted else f"/{config.bucket}")
        if config.access_key:
            path = f"{bucket}/{request.path}" if request.path else bucket or "/"
            sha256 = (request.headers or {}).get(SHA256) or hashlib.sha256(request.data or b"").hexdigest()
            host = endpoint.host_port_subcomponent or ""
            credentials = signed(request.method, host, path, request.query, config, datetime.now(UTC), sha256)
        return await self._send(request, f"{endpoint.origin()}{quote(bucket)}", credentials, proxy=proxy_for(endpoint))

    def _is_failure(self, body: bytes) -> bool:
        """S3 sends the status 200 before it joins the parts of an upload."""
        return re.match(rb"\s*+(?:<\?[^>]*+>\s*+)?<Error[ >]", body) is not None

    def _explained(self, answer: aiohttp.ClientResponse, text: str) -> tuple[int, str]:
        details = [" ".join(pair) for pair in re.findall(r"<(Code|Message|Endpoint|RequestId)>([^<]{1,200})<", text)]
        if (region := answer.headers.get("x-amz-bucket-region")) not in (None, self._config.region):
            details.append(f"the bucket's region is {region}")
        cause = " · ".join([f"S3 answered {answer.status}", *details])
        if "<Code>NoSuchBucket<" in text:  # its 404 must not count as that of an object
            return 400, f"{cause}; create the bucket {self._config.bucket}, or correct its name"
        return 507 if FULL.search(text) else 503 if _AGAIN.search(text) else answer.status, cause


def signed(
    method: str, host: str, path: str, query: str, config: S3Config, now: datetime, sha256: str = NOTHING
) -> dict[str, str]:
    """The signed headers of a request whose body has this digest."""
    day, at = now.strftime("%Y%m%d"), now.strftime("%Y%m%dT%H%M%SZ")
    headers = {"host": host, SHA256: sha256, "x-amz-date": at}
    names = ";".join(headers)
    lines = "".join(f"{name}:{value}\n" for name, value in headers.items())
    canonical = "\n".join([method, quote(path), query, lines, names, sha256])
    scope = f"{day}/{config.region}/s3/aws4_request"
    to_sign = "\n".join(["AWS4-HMAC-SHA256", at, scope, hashlib.sha256(canonical.encode()).hexdigest()])
    key = f"AWS4{secret(config.secret_key_file)}".encode()
    for part in (day, config.region, "s3", "aws4_request", to_sign):
        key = hmac.digest(key, part.encode(), "sha256")
    credential = f"Credential={config.access_key}/{scope}, SignedHeaders={names}, Signature={key.hex()}"
    return headers | {"Authorization": f"AWS4-HMAC-SHA256 {credential}"}
