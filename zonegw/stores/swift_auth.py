"""Logins to Swift: v1 (TempAuth and others), Keystone v3 with a password, or none.

A login returns the URL of the account and a token with its lifetime. `swift_connection` decides when to log in again.
"""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Protocol

import aiohttp

from zonegw.config.stores import SwiftConfig
from zonegw.errors import DataUnavailable
from zonegw.http_client import keystone_login
from zonegw.stores.retries import TRANSIENT, Temporary
from zonegw.stores.secret import read_secret

REFUSED = "this gateway can't log in to a data store"


@dataclass(frozen=True, slots=True)
class Access:
    """The result of a login. `left_s` is the remaining lifetime of the token, None if it is not known."""

    url: str
    token: str | None = None
    left_s: float | None = None


class Login(Protocol):
    """A way to log in to Swift, which returns the account's URL and a token.

    A call raises DataUnavailable, PermissionError for refused credentials, and errors of aiohttp.
    """

    async def __call__(self, http: aiohttp.ClientSession) -> Access: ...


def login_of(config: SwiftConfig) -> Login:
    logins: dict[str, Callable[[SwiftConfig], Login]] = {"v1": V1, "v3": V3, "none": Public}
    return logins[config.auth](config)


class Public:
    """The login for an account with public containers: it returns the configured URL without a token."""

    def __init__(self, config: SwiftConfig) -> None:
        self._access = Access(config.url)

    async def __call__(self, http: aiohttp.ClientSession) -> Access:
        return self._access


class V1:
    """Swift's v1 login (TempAuth): a GET request with the user and key in headers."""

    def __init__(self, config: SwiftConfig) -> None:
        self._config = config

    async def __call__(self, http: aiohttp.ClientSession) -> Access:
        config = self._config
        headers = {"X-Auth-User": config.user, "X-Auth-Key": read_secret(config.password_file)}
        async with http.get(config.auth_url, headers=headers, allow_redirects=False) as response:
            _check(response, "Swift's login service")
            url = response.headers.get("X-Storage-Url")
            token = response.headers.get("X-Auth-Token")
            if url is None or token is None:
                raise DataUnavailable(REFUSED, cause=f"{config.auth_url} sent no X-Storage-Url or no X-Auth-Token")
            left = response.headers.get("X-Auth-Token-Expires", "")
        return Access(config.url or url, token, float(left) if left.isdigit() else None)


class V3:
    """The Keystone v3 login: it gets a project token and, unless configured, Swift's URL from the service catalogue."""

    def __init__(self, config: SwiftConfig) -> None:
        self._config = config

    async def __call__(self, http: aiohttp.ClientSession) -> Access:
        config = self._config
        password = read_secret(config.password_file)
        request = keystone_login.by_password(
            config.user, password, config.user_domain, config.project, config.project_domain
        )
        token, document = await keystone_login.log_in(http, config.auth_url, request)
        return Access(config.url or self.endpoint(document), token, _left_s(document))

    def endpoint(self, token: dict[str, Any]) -> str:
        """Return Swift's URL for the configured region and interface from the token's catalogue.

        Raises DataUnavailable if there is none.
        """
        config = self._config
        for service in token.get("catalog", ()):
            if service["type"] != "object-store":
                continue
            for row in service["endpoints"]:
                if row["interface"] == config.interface and config.region in (None, row.get("region_id")):
                    return str(row["url"]).rstrip("/")
        region = "" if config.region is None else f" for region {config.region}"
        wanted = f"{config.interface} endpoint of an object-store{region}"
        raise DataUnavailable(REFUSED, cause=f"Keystone's catalogue names no {wanted}")


def _check(response: aiohttp.ClientResponse, service: str) -> None:
    if response.status in (401, 403):
        raise PermissionError(f"{service} refuses these credentials ({response.status})")
    if response.status in TRANSIENT:
        raise Temporary(REFUSED, cause=f"{service} returned HTTP {response.status}")
    if response.status not in (200, 201, 204):
        raise DataUnavailable(REFUSED, cause=f"{service} returned HTTP {response.status}")


def _left_s(token: dict[str, Any]) -> float | None:
    """Return the lifetime of a new token by Keystone's own clock, or None if its description lacks the times."""
    if "expires_at" not in token or "issued_at" not in token:
        return None
    return (datetime.fromisoformat(token["expires_at"]) - datetime.fromisoformat(token["issued_at"])).total_seconds()
