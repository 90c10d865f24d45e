"""Requests to one S3 bucket, with version 4 signatures."""

import hashlib
import logging
import re
from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime
from urllib.parse import quote
from xml.etree import ElementTree

import aiohttp
from botocore.auth import SIGV4_TIMESTAMP, S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from yarl import URL

from raftreg.service.known_time import format_date, known_time, since_boot_s
from zonegw.config.limits import Limits
from zonegw.config.stores import S3Config
from zonegw.http_client.external import create_tls_context, date_of, proxy_for
from zonegw.stores.connection import Connection, Request
from zonegw.stores.retries import Temporary
from zonegw.stores.secret import read_secret

EMPTY_SHA256 = hashlib.sha256(b"").hexdigest()
# The header with the digest of the body.
SHA256 = "x-amz-content-sha256"
# A refusal whose date differs by more from the signature's is put down to the clocks. The strictest stores allow this.
_SKEW_MAX_S = 300
# Error codes of a full bucket in Swift, Ceph and MinIO; AWS has none.
FULL = re.compile(r"<Code>(?:EntityTooLarge|QuotaExceeded|\w*StorageFull|InsufficientStorage)</Code>")
# Error codes after which a retry may succeed, whatever their status.
_RETRYABLE = re.compile(
    r"<Code>(?:SlowDown\w*|Throttl\w*|InternalError|ServiceUnavailable|RequestTimeout|OperationAborted|IncompleteBody"
    r"|BadDigest|XAmzContentSHA256Mismatch)</Code>"
)

# botocore's debug lines contain the signature, with which a reader of the log could replay the request.
logging.getLogger("botocore").setLevel(logging.INFO)


class S3Connection(Connection):
    """The HTTP client of one store for its S3 bucket. A request with a `body` must set `x-amz-content-sha256`."""

    def __init__(self, config: S3Config, limits: Limits) -> None:
        tls = create_tls_context(config.ca_file)
        if config.ca_file is not None:
            tls.load_default_certs()
        super().__init__(config.name, limits, tls)
        self._config = config
        # Whether a delete has only hidden an object, as in a bucket that has or had versioning.
        self.has_seen_marker = False
        # The store's time minus the boot clock, once the store has refused a request and shown another time than ours.
        self._store_at_boot_s: float | None = None

    async def xml(self, request: Request, root: str, attempts: int | None = None) -> ElementTree.Element:
        """Send the request, and return the parsed XML response, whose root tag must start with `root`.

        For a status in `request.also`, return an empty element.
        """
        text = (await self.read_body(request, attempts)).strip()
        with self.translate_errors():
            element = ElementTree.fromstring(text) if text or not request.also else ElementTree.Element(root)
            if not element.tag.rpartition("}")[2].startswith(root):
                raise ValueError(f"<{element.tag}> is not an S3 response: check `endpoint` and `virtual_hosted`")
            return element

    async def _send_authorized(self, request: Request) -> aiohttp.ClientResponse:
        config = self._config
        endpoint = URL(self._config.endpoint)
        credentials = {}
        signed_s = self._store_time_s()
        bucket = endpoint.path.rstrip("/") + ("" if config.virtual_hosted else f"/{config.bucket}")
        if request.is_write:  # aiohttp would add this header after the signature
            request = replace(request, headers={"Content-Type": "application/octet-stream", **(request.headers or {})})
        if config.access_key:
            path = f"{bucket}/{request.path}" if request.path else bucket or "/"
            sha256 = (request.headers or {}).get(SHA256) or hashlib.sha256(request.data or b"").hexdigest()
            host = endpoint.host_port_subcomponent or ""
            now = datetime.fromtimestamp(signed_s, UTC)
            credentials = signed_headers(
                request.method, host, path, request.query, config, now, sha256, request.headers
            )
        base = f"{endpoint.origin()}{quote(bucket)}"
        response = await self._send(request, base, credentials, proxy=proxy_for(endpoint))
        self.has_seen_marker |= response.headers.get("x-amz-delete-marker") == "true"
        store_s = date_of(response) if response.status == 403 and config.access_key else None
        if store_s is not None and abs(store_s - signed_s) > _SKEW_MAX_S:
            self._store_at_boot_s = store_s - since_boot_s()
            response.close()
            raise Temporary(
                f"store {config.name} has refused the date of a request",
                cause=f"its clock says {format_date(store_s)}, and further requests are signed with that time",
            )
        return response

    def _store_time_s(self) -> float:
        """Return the time with which to sign a request. S3 refuses one that is 15 minutes off by its own clock."""
        return known_time.now_s() if self._store_at_boot_s is None else self._store_at_boot_s + since_boot_s()

    def _is_failure(self, body: bytes) -> bool:
        """Return whether the body is an XML error. S3 sends status 200 before it joins an upload's parts, which may
        fail.
        """
        return re.match(rb"\s*+(?:<\?[^>]*+>\s*+)?<Error[ >]", body) is not None

    def _explain_error(self, response: aiohttp.ClientResponse, text: str) -> tuple[int, str]:
        details = [" ".join(pair) for pair in re.findall(r"<(Code|Message|Endpoint|RequestId)>([^<]{1,200})<", text)]
        if (region := response.headers.get("x-amz-bucket-region")) not in (None, self._config.region):
            details.append(f"the bucket's region is {region}")
        if response.status == 403 and (response.method == "HEAD" or "<Code>AccessDenied<" in text):
            details.append(f"the request needs {_permission(response.method, response.url.query)}")
        cause = " · ".join([f"S3 returned {response.status}", *details])
        if "<Code>NoSuchBucket<" in text:  # its 404 must not count as that of an object
            advice = f"create the bucket {self._config.bucket}, or correct its name, `endpoint` or `virtual_hosted`"
            return 400, f"{cause}; {advice}"
        if FULL.search(text):
            return 507, cause
        if _RETRYABLE.search(text):
            return 503, cause
        return response.status, cause


def _permission(method: str, query: Mapping[str, str]) -> str:
    """Return the S3 actions that a request for objects or their listing needs, as a hint in "access denied" errors."""
    if method == "DELETE":
        return "s3:AbortMultipartUpload" if "uploadId" in query else "s3:DeleteObject"
    if method == "GET" and query:
        return "s3:ListBucketMultipartUploads" if "uploads" in query else "s3:ListBucket"
    return {"GET": "s3:GetObject", "HEAD": "s3:GetObject and s3:ListBucket"}.get(method, "s3:PutObject")


def signed_headers(
    method: str,
    host: str,
    path: str,
    query: str,
    config: S3Config,
    now: datetime,
    sha256: str = EMPTY_SHA256,
    headers: Mapping[str, str] | None = None,
) -> dict[str, str]:
    """Return the request's headers with a version 4 signature that covers them. `sha256` is the body's digest.

    Amazon S3 and Ceph refuse a request whose `Content-MD5` or `Content-Type` is not signed.
    """
    signer = S3SigV4Auth(Credentials(config.access_key, read_secret(config.secret_key_file)), "s3", config.region)
    timestamp = now.strftime(SIGV4_TIMESTAMP)
    sent = {**(headers or {}), "host": host, SHA256: sha256, "x-amz-date": timestamp}
    request = AWSRequest(method, f"//{host}{quote(path)}?{query}", sent)
    request.context["timestamp"] = timestamp
    # These are the steps of `add_auth`, which would read the body again for its digest.
    signature = signer.signature(signer.string_to_sign(request, signer.canonical_request(request)), request)
    names = signer.signed_headers(signer.headers_to_sign(request))
    credential = f"Credential={signer.scope(request)}, SignedHeaders={names}, Signature={signature}"
    return sent | {"Authorization": f"AWS4-HMAC-SHA256 {credential}"}
