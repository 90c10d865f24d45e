"""The HTTP client below each adapter. It retries, pages, checks the types of responses, and logs.

openstacksdk logs in, and finds endpoints and microversions. Its resource layer is not used: it follows `next` links to
any host with the token, takes a truncated list of Keystone for a whole one, and may retry a POST.
"""

import json
import logging
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Any, TypedDict, TypeVar, Unpack

import msgspec
import requests
from keystoneauth1.exceptions import ClientException
from keystoneauth1.session import Session

from zonegw.errors import ConfigError
from zonegw.servers.errors import Refused
from zonegw.servers.log import awaiting_response, log

T = TypeVar("T")
Fields = Mapping[str, object]
"""The fields of a request body or of a query."""

_RETRIES: dict[str, Any] = {
    "connect_retries": 3,
    "status_code_retries": 3,
    "retriable_status_codes": [429, 500, 502, 503, 504],
}
# A server comes with up to 64 KiB of user data.
_PAGE_ITEMS = 200
_MESSAGE_CHARS_MAX = 300
_CHUNK_BYTES = 1 << 20


@dataclass(frozen=True)
class Token:
    """A Keystone token with which the operator's user acts in `project`."""

    project: str
    secret: str = field(repr=False)


@dataclass(frozen=True)
class Service:
    """A kind of service. `name` is for messages, `type` is in the catalogue, and `version` is the default value of the
    microversion header.
    """

    name: str
    type: str
    version: str | None = None


class Options(TypedDict, total=False):
    """The optional parts of a request."""

    query: Fields
    token: Token | None
    version: str
    """The value of the microversion header."""
    range: str
    """The value of the header `Range`."""
    retry: bool
    """Whether the request is safe to repeat. By default, all but a POST are."""
    is_change: bool
    """Whether the request is logged without --debug. By default, all but a GET are."""


class Response:
    """A successful response. `title` names its service, request and request ID, for messages."""

    def __init__(self, response: requests.Response, title: str) -> None:
        self.title = title
        self.headers = response.headers
        self.body = _json_of(response)

    def read(self, kind: type[T], *path: str) -> T:
        """Return the part of the body under the keys `path` as a `kind`. Raises Refused if it has another shape.

        A field that is null counts as missing, so that it gets its record's default.
        """
        try:
            part = self.body
            for key in path:
                part = part[key]
            return msgspec.convert(_without_nulls(part), kind, strict=False)
        except (LookupError, TypeError, msgspec.ValidationError) as error:
            problem = "it is not JSON" if self.body is None else repr(error)
            raise Refused(
                f"unexpected response to {self.title}: {problem}; check the service's endpoint", None
            ) from None


class Client:
    """Sends requests to one service. Methods raise Refused.

    `url` is the endpoint for the operator's `project`. It is empty if the catalogue lacks the service.
    """

    def __init__(self, service: Service, session: Session, url: str, project: str) -> None:
        self.service = service
        self.session = session
        self.url = url
        self._project = project
        self._clock_offset_s = time.time() - time.monotonic()

    def now_s(self) -> float:
        """Return the time by the service's clock, to a second, as derived from its last response."""
        return time.monotonic() + self._clock_offset_s

    def get(self, path: str, **options: Unpack[Options]) -> Response:
        return self.request("GET", path, **options)

    def find(self, kind: type[T], path: str, *keys: str, **options: Unpack[Options]) -> T | None:
        """Return the part of the resource under `keys` as a `kind`, or None if the resource does not exist."""
        with ignoring(404):
            return self.get(path, **options).read(kind, *keys)
        return None

    def delete(self, path: str, **options: Unpack[Options]) -> None:
        """Delete the resource, if it exists."""
        with ignoring(404):
            self.request("DELETE", path, **options)

    def pages(self, path: str, key: str, **options: Unpack[Options]) -> Iterator[Response]:
        """Yield all pages of a list whose items are under `key`. Raises ConfigError if the service truncates it."""
        query = {**options.get("query", {}), "limit": _PAGE_ITEMS}
        options["query"] = query
        while True:
            page = self.get(path, **options)
            yield page
            links = {link["rel"]: link["href"] for link in page.body.get(f"{key}_links", ())}
            has_next = (links or page.body.get("links", page.body)).get("next")
            if not has_next and page.body.get("truncated"):
                raise ConfigError(f"{self.service.name} lists only some of its {key}: raise its `list_limit`")
            if not (has_next and page.body[key]):
                return
            query["marker"] = page.body[key][-1]["id"]

    def list_all(self, kind: type[list[T]], path: str, key: str, **options: Unpack[Options]) -> list[T]:
        """Return the items under `key` of all pages of a list."""
        return [item for page in self.pages(path, key, **options) for item in page.read(kind, key)]

    def request(self, method: str, path: str, body: object = None, **options: Unpack[Options]) -> Response:
        """Send one request, and log it without its headers and bodies."""
        name = self.service.name
        request = f"{method} /{path}"
        if path.endswith("/action") and isinstance(body, dict):
            request += f" {next(iter(body))}"
        is_change = options.get("is_change", method != "GET")
        level = logging.INFO if is_change else logging.DEBUG
        try:
            with awaiting_response(f"{name}: {request}") if is_change else nullcontext():
                response = self._send(method, path, body, options)
        except ClientException as error:
            log.log(level, "%s: %s: no response, so its effect is unknown", name, request)
            raise Refused(
                f"no response from {name} to {request}: check that it runs and is reachable, and repeat the command "
                f"({error})",
                None,
            ) from error
        request_id = response.headers.get("X-OpenStack-Request-ID")
        fields = {
            "status": response.status_code,
            "request_id": request_id,
            "id": _created_id(response) if method == "POST" else None,
            "query": json.dumps(options["query"]) if options.get("query") else None,
            "ms": round(response.elapsed.total_seconds() * 1000),
        }
        log.log(level, "%s: %s", name, request, extra={"fields": fields})
        if request_id:
            request += f" ({request_id})"
        if response.status_code >= 400:
            raise _refusal(name, request, response)
        with suppress(KeyError, ValueError):
            self._clock_offset_s = parsedate_to_datetime(response.headers["Date"]).timestamp() - time.monotonic()
        return Response(response, f"{request} at {name}")

    def download(self, path: str, token: Token | None, size_max: int | None = None) -> Iterator[bytes]:
        """Yield the body of a response in chunks; with `size_max`, only so many of its first bytes."""
        options: Options = {"token": token}
        if size_max:
            options["range"] = f"bytes=0-{size_max - 1}"
        try:
            with self._send("GET", path, None, options, stream=True) as response:
                if response.status_code >= 400:
                    request_id = response.headers.get("X-OpenStack-Request-ID")
                    raise _refusal(self.service.name, f"GET /{path} ({request_id})", response)
                yield from response.iter_content(_CHUNK_BYTES)
        except (ClientException, requests.RequestException) as error:
            raise Refused(
                f"the download of /{path} has failed: see the log of {self.service.name} ({error})", None
            ) from error

    def _send(
        self, method: str, path: str, body: object, options: Options, *, stream: bool = False
    ) -> requests.Response:
        if not self.url:
            raise Refused(f"the service catalogue has no endpoint of type {self.service.type} in this region", None)
        url = f"{self.url}/"
        headers = {"Accept": "application/json"}
        if version := options.get("version", self.service.version):
            headers["OpenStack-API-Version"] = version
        if token := options.get("token"):
            headers["X-Auth-Token"] = token.secret
            # Nova and Cinder refuse a URL that names another project than the token does.
            url = re.sub(f"/{re.escape(self._project)}/$", f"/{token.project}/", url)
        if "range" in options:
            headers["Range"] = options["range"]
        if method == "PATCH":
            headers["Content-Type"] = "application/openstack-images-v2.1-json-patch"
        retries = _RETRIES if options.get("retry", method != "POST") else {}
        return self.session.request(
            url + path,
            method,
            json=body,
            params=options.get("query"),
            headers=headers,
            authenticated=token is None,
            raise_exc=False,
            log=False,
            stream=stream,
            **retries,
        )


@contextmanager
def ignoring(*statuses: int) -> Iterator[None]:
    """Suppress a refusal that has one of these HTTP statuses."""
    try:
        yield
    except Refused as error:
        if error.status not in statuses:
            raise


def seconds_of(timestamp: str) -> float:
    """Convert a UTC timestamp of Nova, Cinder or the gateway to seconds since 1970."""
    return datetime.fromisoformat(timestamp.removesuffix("Z")).replace(tzinfo=UTC).timestamp()


def _json_of(response: requests.Response) -> Any:
    try:
        return response.json()
    except ValueError:
        return None


def _without_nulls(value: object) -> object:
    if isinstance(value, dict):
        return {key: _without_nulls(item) for key, item in value.items() if item is not None}
    if isinstance(value, list):
        return list(map(_without_nulls, value))
    return value


def _wrapped_field(response: requests.Response, name: str) -> object:
    """Return a field at the body's first or second level, or None. Each service wraps its bodies differently."""
    body = _json_of(response)
    parts = [body, *body.values()] if isinstance(body, dict) else []
    return next((part[name] for part in parts if isinstance(part, dict) and name in part), None)


def _created_id(response: requests.Response) -> object:
    return _wrapped_field(response, "image_id") or _wrapped_field(response, "id")


def _refusal(service: str, request: str, response: requests.Response) -> Refused:
    """Build the error for a failed request, with the service's message and a remedy that fits the status."""
    status = response.status_code
    message = str(_wrapped_field(response, "message") or response.text)
    if secret := response.request.headers.get("X-Auth-Token"):
        message = message.replace(str(secret), "[hidden]")  # Keystone can quote a token that it refuses
    message = " ".join(re.sub(r"<[^>]*>", " ", message).split())[:_MESSAGE_CHARS_MAX].rstrip(".")
    if status >= 500:
        message += f"; see the log of {service} or of its load balancer, and repeat the command"
    elif status == 401:
        message += f"; check that the login is valid, and that {service} reaches Keystone"
    elif status == 403 and "policy" in message.lower():
        message += f"; check --role and the policy of {service}"
    elif "quota" in message.lower():
        message += "; raise that quota, and repeat the command"
    return Refused(f"{service} returned {status} for {request}: {message}", status)
