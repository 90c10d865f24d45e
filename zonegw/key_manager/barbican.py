"""The client of a zone's Barbican. It reads and deletes secrets only with the tokens of the gateway's own clients.

Castellan is not used for this: it blocks, and its connections would bypass `raftreg.wan.outgoing`.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import msgspec

from raftreg.service.causes import cause_of
from raftreg.service.problems import Problem
from raftreg.service.workers import Worker
from raftreg.wan.outgoing import HttpConnector
from zonegw.config.key_manager import KeyManagerConfig
from zonegw.errors import Unavailable
from zonegw.fair_queue import FairQueue
from zonegw.http_client.external import create_tls_context, refused_certificate
from zonegw.http_client.responses import whole_body
from zonegw.identity.keystone import Keystone, KeystoneAway
from zonegw.images.reads import is_uuid

logger = logging.getLogger(__name__)

TOKEN_HEADERS = ("X-Auth-Token", "X-Service-Token")
# A Barbican has only a few workers, which it shares with Nova and Cinder.
_REQUESTS_MAX = 16
# How late the status may show that Barbican has failed or recovered.
PROBE_INTERVAL_S = 15.0
# The longest page that Barbican returns by default.
_PAGE_SECRETS_MAX = 100
# From this version on, a secret's metadata name its consumers.
_VERSION = {"OpenStack-API-Version": "key-manager 1.1"}


class ClientTokens:
    """Holds the Keystone tokens from a client's request, for calling Barbican with that client's rights.

    This is deliberately not a dataclass, so that the tokens are not serialized or logged by accident.
    """

    def __init__(self, project: str, headers: Mapping[str, str]) -> None:
        self.project = project
        self.headers = {name: headers[name] for name in TOKEN_HEADERS if name in headers}


class SecretRefused(Exception):
    """The secret can't be read or deleted, and a retry would not help. The client may see the message."""


class SecretNotFound(SecretRefused):
    """This zone's Barbican has no secret with the ID."""


class NotInCatalogue(ConnectionError):
    """Keystone's service catalogue lists no Barbican, or several."""


class _Secret(msgspec.Struct):
    secret_ref: str
    secret_type: str
    created: str
    content_types: dict[str, str] = {}
    consumers: list[Any] = []


class _Page(msgspec.Struct):
    secrets: list[_Secret]


class Barbican:
    """A client of one Barbican. `problem` has the reason why the last health probe failed, if it did."""

    def __init__(self, config: KeyManagerConfig, keystone: Keystone) -> None:
        self._config = config
        self._keystone = keystone
        self._url = config.url
        self._places = FairQueue(_REQUESTS_MAX, "requests to the key manager")
        self._session: aiohttp.ClientSession | None = None
        self.problem = Problem("key manager", logger, level=logging.ERROR)

    async def is_listed(self) -> bool:
        """Return whether Barbican's URL is known, or is in Keystone's service catalogue. Raises Unavailable."""
        async with self._deadline(), self._places.slot(""):
            try:
                await self._root()
            except NotInCatalogue:
                return False
        return True

    async def read_certificate(self, secret_id: str, tokens: ClientTokens) -> bytes:
        """Return the payload of a secret of the type `certificate`. Raises SecretRefused, Unavailable."""
        async with self._deadline(), self._places.slot(tokens.project):
            secret = await self._metadata(secret_id, "certificate", tokens)
            accept = secret.content_types.get("default", "application/octet-stream")
            return await self._request("GET", f"secrets/{secret_id}/payload", tokens, accept=accept)

    async def delete_key(self, secret_id: str, tokens: ClientTokens) -> None:
        """Delete a symmetric key of the tokens' project from Barbican.

        Raises SecretRefused, for example if the key has consumers. Raises Unavailable if Barbican fails; the key may
        then have been deleted.
        """
        async with self._deadline(), self._places.slot(tokens.project):
            secret = await self._metadata(secret_id, "symmetric", tokens)
            if secret.consumers:
                raise SecretRefused("the key has consumers in Barbican")
            if not await self._is_of_project(secret, tokens):
                raise SecretRefused("Barbican doesn't list the key for the image's project")
            await self._request("DELETE", f"secrets/{secret_id}", tokens)

    async def _is_of_project(self, secret: _Secret, tokens: ClientTokens) -> bool:
        """Return whether the secret belongs to the tokens' project.

        Barbican lets an administrator delete any secret, and shows no secret's project. But a list has only the
        secrets of the caller's project."""
        path = f"secrets?created=gte:{secret.created}&sort=created:asc&limit={_PAGE_SECRETS_MAX}"
        page = msgspec.json.decode(await self._request("GET", path, tokens), type=_Page)
        return any(listed.secret_ref == secret.secret_ref for listed in page.secrets)

    async def _metadata(self, secret_id: str, secret_type: str, tokens: ClientTokens) -> _Secret:
        if not is_uuid(secret_id):  # a tenant has chosen the ID, which must not change the path
            raise SecretRefused("the secret's ID is not a UUID")
        secret = msgspec.json.decode(await self._request("GET", f"secrets/{secret_id}", tokens), type=_Secret)
        if secret.secret_type != secret_type:
            raise SecretRefused(f"the secret's type is {secret.secret_type}, and must be {secret_type}")
        return secret

    async def _request(self, method: str, path: str, tokens: ClientTokens, accept: str = "application/json") -> bytes:
        url = f"{await self._root()}/v1/{path}"
        headers = {**tokens.headers, **_VERSION, "Accept": accept}
        async with self._http().request(method, url, headers=headers, allow_redirects=False) as response:
            if response.status == 404:
                await self._probe()  # with a wrong URL, every secret would seem missing
                raise SecretNotFound("this zone's Barbican doesn't have the secret")
            if response.status == 401:
                raise SecretRefused(
                    "Barbican doesn't accept the token: it has expired, or key_manager.url is another zone's Barbican"
                )
            if response.status == 403:
                raise SecretRefused(
                    "Barbican denies this user access to the secret; its owner can run `openstack acl user add`"
                )
            if response.status not in (200, 204):
                raise ConnectionError(f"Barbican responded with status {response.status}")
            return await whole_body(response)

    def worker(self) -> Worker:
        """Return the worker that probes Barbican, so that the status shows a wrong setting before an upload fails."""
        return Worker(self._check_health, PROBE_INTERVAL_S)

    async def _check_health(self) -> None:
        try:
            await self._probe()
        except Unavailable as error:
            self.problem.set(f"signed images get 503, because Barbican is unavailable: {error.cause}")
        else:
            self.problem.clear()

    async def _probe(self) -> None:
        """Request Barbican's list of versions, which needs no token. Raises Unavailable."""
        async with self._deadline(), self._http().get(f"{await self._root()}/", allow_redirects=False) as response:
            if response.status not in (200, 300):
                raise ConnectionError(f"{response.url} responded with status {response.status}; check key_manager.url")
            if b"key-manager" not in await whole_body(response):
                raise ConnectionError(f"{response.url} is another service; check key_manager.url")

    async def _root(self) -> str:
        """Return Barbican's URL without the version."""
        if self._url is None:
            config = self._config
            urls = await self._keystone.endpoints("key-manager", config.interface, config.region)
            if len(urls) != 1:
                raise NotInCatalogue(
                    f"Keystone's service catalogue has {len(urls)} matching {config.interface} endpoints of a "
                    "key-manager; set key_manager.url or key_manager.region"
                )
            self._url = urls.pop()
        return self._url.rstrip("/").removesuffix("/v1")

    @asynccontextmanager
    async def _deadline(self) -> AsyncIterator[None]:
        """Limit the block to `wait_max_s`, and turn Barbican's failures into Unavailable."""
        message = "the key manager of this zone is unavailable; try again later"
        try:
            try:
                async with asyncio.timeout(self._config.wait_max_s):
                    yield
            except (aiohttp.ClientError, OSError):  # TimeoutError is one
                self._url = self._config.url  # the endpoint in the service catalogue may have changed
                raise
        except TimeoutError:
            cause = f"no response within {self._config.wait_max_s:g} s (key_manager.wait_max_s)"
            raise Unavailable(message, cause=cause) from None
        except aiohttp.ClientConnectorCertificateError as error:
            raise Unavailable(message, cause=refused_certificate(error)) from None
        except KeystoneAway as error:
            raise Unavailable(message, cause=f"can't get Barbican's URL from Keystone: {cause_of(error)}") from None
        except (aiohttp.ClientError, OSError, msgspec.DecodeError) as error:
            raise Unavailable(message, cause=error) from None

    def _http(self) -> aiohttp.ClientSession:
        if self._session is None:
            connector = HttpConnector(create_tls_context(self._config.ca_file))
            self._session = aiohttp.ClientSession(connector=connector, cookie_jar=aiohttp.DummyCookieJar())
        return self._session

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
