"""The HTTP client below each adapter. It logs requests, checks the types of responses, and explains refusals."""

import json
import logging
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Any, TypedDict, TypeVar, Unpack

import msgspec
import requests
from keystoneauth1.session import Session

from zonegw.openstack_client.service import (
    CHUNK_BYTES,
    MESSAGE_CHARS_MAX,
    NoResponse,
    Service,
    ServiceClient,
    Token,
    plain_error,
)
from zonegw.servers.errors import Refused
from zonegw.servers.log import awaiting_response, log

T = TypeVar("T")
Fields = Mapping[str, object]
"""The fields of a request body or of a query."""

# A server comes with up to 64 KiB of user data.
_PAGE_ITEMS = 200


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


class Client(ServiceClient):
    """Sends the requests of the server commands to one service. The methods that it adds raise Refused.

    `url` is the endpoint for the operator's `project`. It is empty if the catalogue lacks the service.
    """

    def __init__(self, service: Service, session: Session, url: str, project: str) -> None:
        super().__init__(service, session, url, project)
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
            if (marker := self.next_marker(page.body, key)) is None:
                return
            query["marker"] = marker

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
        except NoResponse as error:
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
                yield from response.iter_content(CHUNK_BYTES)
        except (NoResponse, requests.RequestException) as error:
            raise Refused(
                f"the download of /{path} has failed: see the log of {self.service.name} ({error})", None
            ) from error

    def _send(
        self, method: str, path: str, body: object, options: Options, *, stream: bool = False
    ) -> requests.Response:
        if not self.url:
            raise Refused(f"the service catalogue has no endpoint of type {self.service.type} in this region", None)
        headers = {"Accept": "application/json"}
        if version := options.get("version", self.service.version):
            headers["OpenStack-API-Version"] = version
        if "range" in options:
            headers["Range"] = options["range"]
        return self.send(
            method,
            path,
            retry=options.get("retry", method != "POST"),
            token=options.get("token"),
            headers=headers,
            json=body,
            params=options.get("query"),
            stream=stream,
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
    text = str(_wrapped_field(response, "message") or response.text)
    secret = str(response.request.headers.get("X-Auth-Token", ""))  # Keystone can quote a token that it refuses
    message = plain_error(text, secret)[:MESSAGE_CHARS_MAX].rstrip(".")
    if status >= 500:
        message += f"; see the log of {service} or of its load balancer, and repeat the command"
    elif status == 401:
        message += f"; check that the login is valid, and that {service} reaches Keystone"
    elif status == 403 and "policy" in message.lower():
        message += f"; check --role and the policy of {service}"
    elif "quota" in message.lower():
        message += "; raise that quota, and repeat the command"
    return Refused(f"{service} returned {status} for {request}: {message}", status)
