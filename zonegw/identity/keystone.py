"""The gateway's Keystone client: it validates tokens, and reads projects, limits and the service catalogue.

A request needs the gateway's own token, which is renewed when Keystone refuses it.
"""

import asyncio
import contextlib
import logging
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from datetime import UTC, datetime
from typing import Annotated, TypeVar

import aiohttp
import msgspec

from raftreg.service.backoff import Backoff
from raftreg.service.causes import cause_of
from raftreg.service.known_time import known_time
from raftreg.service.problems import Problem
from raftreg.service.workers import Due, Worker
from raftreg.wan.connector import address_of
from raftreg.wan.outgoing import HttpConnector
from raftreg.wan.resolver import shared_resolver
from zonegw.config.keystone import KeystoneAuth
from zonegw.errors import DataUnavailable, Forbidden, Unavailable
from zonegw.fair_queue import FairQueue
from zonegw.http_client import keystone_login
from zonegw.http_client.external import create_tls_context, date_of, refused_certificate
from zonegw.http_client.responses import TooLong, whole_body
from zonegw.identity.static_tokens import NAME_CHARS_MAX, ROLES_MAX
from zonegw.records import AccessRule, SeenToken
from zonegw.stores.secret import read_secret

logger = logging.getLogger(__name__)

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_CHARS_MAX)]
# Enough for all limits of 30,000 projects.
_LIMITS_MAX_BYTES = 32 << 20
# Access rules of one token for this service. They are kept with the token and matched at each of its requests, and
# any user can write thousands.
_RULES_MAX = 64
_RULES_MAX_CHARS = 4096
# The timeout for reading projects, limits and the service catalogue. It is long, because no client waits for its end.
_SYSTEM_WAIT_S = 60
_LOGIN_RETRY_MAX_S = 30
# The header Date has whole seconds.
_DATE_PRECISION_US = 1_000_000
T = TypeVar("T")


class KeystoneAway(Exception):
    """Keystone is unreachable, or refuses this gateway's requests. The message gives operators the reason."""


class _Domain(msgspec.Struct):
    id: Name | None = None


class _Entity(msgspec.Struct):
    id: Name
    domain: _Domain = msgspec.field(default_factory=_Domain)


class _Role(msgspec.Struct):
    name: Name


class _Credential(msgspec.Struct):
    access_rules: list[AccessRule] | None = None


class _Token(msgspec.Struct):
    user: _Entity
    expires_at: datetime
    roles: list[_Role] = []
    project: _Entity | None = None
    application_credential: _Credential | None = None
    # Keystone leaves it out if it has no admin project. Then every project counts as one.
    is_admin_project: bool = True


class _TokenResponse(msgspec.Struct):
    token: _Token


class _Project(msgspec.Struct):
    enabled: bool = True


class _ProjectResponse(msgspec.Struct):
    project: _Project


# The statuses that mean an invalid token: it was not found, or it makes the request unreadable for Keystone or its web
# server. With 403, the trust or its user has lost the delegated roles.
_INVALID_TOKEN_STATUSES = (400, 403, 404, 413, 414, 431)
# What a 403 names if it is this gateway's account that may not check tokens.
_RULE = b"identity:validate_token"


class _Endpoint(msgspec.Struct):
    interface: str
    url: str
    region_id: str | None = None


class _Service(msgspec.Struct):
    type: str
    endpoints: list[_Endpoint] = []


class Keystone:
    """A client of one Keystone. After Keystone has failed, token validations fail at once for `retry_s` seconds."""

    def __init__(
        self, config: KeystoneAuth, requests_max: int, *, now_us: Callable[[], int], clock: Callable[[], float]
    ) -> None:
        self._config = config
        self._now_us = now_us
        self._clock = clock
        self._places = FairQueue(requests_max, "token checks (limits.keystone_requests_max)")
        self._session: aiohttp.ClientSession | None = None
        self._own_token: str | None = None
        self._logging_in = asyncio.Lock()
        self._retry_at = 0.0  # 0 unless the latest request has failed
        self.problem = Problem("keystone", logger, level=logging.ERROR)

    async def validate_token(self, token: str, *, sender: str, allow_expired: bool) -> SeenToken | None:
        """Validate a token with Keystone, and return its details, or None if it is invalid.

        Concurrent validations are bounded, and no single `sender` can take all slots. Raises KeystoneAway, Forbidden or
        Unavailable.
        """
        self._check_pause()
        # A full queue must not count as an outage of Keystone, or any client could make revoked tokens valid again.
        async with self._places.slot(sender):
            self._check_pause()
            return await self._track_outcome(self._validate_with_login(token, allow_expired))

    def _check_pause(self) -> None:
        if self._retry_at and self._clock() < self._retry_at:
            raise KeystoneAway(self.problem.text)

    def worker(self) -> Worker:
        """Return the worker that logs in to Keystone whenever the gateway has no token, and probes it after a failure.

        So an operator learns of a wrong account at the start, and not when the first client is refused. And `problem`
        ends with the outage, even if no client brings a new token.
        """
        backoff = Backoff(self._config.retry_s, _LOGIN_RETRY_MAX_S)

        async def log_in_if_needed() -> Due:
            if self._own_token is None or self.problem:
                with contextlib.suppress(KeystoneAway):  # `problem` reports it
                    await self._track_outcome(self._probe())
                    backoff.reset()
            return Due(backoff.next_s())

        return Worker(log_in_if_needed)

    async def _probe(self) -> None:
        """Log in if the gateway has no token. After a failure, also check that Keystone validates tokens again."""
        own = await self._ensure_token()
        if self.problem:
            with contextlib.suppress(Forbidden, Unavailable):  # these concern one token, and Keystone has responded
                await self._validate_with_login(own, allow_expired=False)

    async def _track_outcome(self, request: Awaitable[T]) -> T:
        """Await a request to Keystone with a timeout, and record its failure or success in `problem`.

        Raises KeystoneAway.
        """
        try:
            async with asyncio.timeout(self._config.wait_max_s):
                found = await request
        except (TimeoutError, aiohttp.ClientError, OSError, DataUnavailable, msgspec.DecodeError) as error:
            reason = refused_certificate(error) if isinstance(error, aiohttp.ClientConnectorCertificateError) else ""
            reason = reason or shared_resolver().explain(address_of(self._config.url)[0], error)
            self.problem.set(reason, log_prefix=f"Keystone at {self._config.url} can't validate tokens: ")
            self._retry_at = self._clock() + self._config.retry_s
            raise KeystoneAway(reason) from error
        if self._retry_at:
            self._retry_at = 0.0
            self.problem.clear()
        return found

    async def _validate_with_login(self, token: str, allow_expired: bool) -> SeenToken | None:
        params = {"nocatalog": "1"} | ({"allow_expired": "1"} if allow_expired else {})
        for last in (False, True):
            own = await self._ensure_token()
            try:
                found = await self._request_validation(token, own, params)
            except (TooLong, msgspec.DecodeError) as error:
                await self._check_health(own)
                raise Forbidden(f"Keystone's response about the token can't be read: {cause_of(error)}") from error
            if not isinstance(found, int):
                return found
            if found in _INVALID_TOKEN_STATUSES:
                return None
            if found != 401:
                await self._check_health(own)
                raise Unavailable(f"Keystone can't check this token: it responded with status {found}", retry_after_s=1)
            if last:
                raise ConnectionError("Keystone rejects the gateway's own token with status 401")
            if self._own_token == own:
                self._own_token = None
        raise AssertionError("unreachable: the second attempt to validate a token must return or raise")

    async def _request_validation(self, token: str, own: str, params: Mapping[str, str]) -> SeenToken | int:
        """Send one validation request, authorized by the gateway's token `own`.

        Return the details, or the error status.
        """
        headers = {"X-Auth-Token": own, "X-Subject-Token": token, "OpenStack-Identity-Access-Rules": "1.0"}
        url = f"{self._config.url}/auth/tokens"
        async with self._http().get(url, headers=headers, params=params, allow_redirects=False) as response:
            if response.status == 200:
                return self._parse_token(await whole_body(response), date_of(response))
            if response.status == 403 and _RULE in await whole_body(response):
                raise ConnectionError(
                    f"Keystone responded with 403: the account of [auth.keystone] needs the permission {_RULE.decode()}"
                )
            return response.status

    async def _check_health(self, own: str) -> None:
        """Check that Keystone works by validating the gateway's own token, and raise if it doesn't.

        So one client's unusual token can't make Keystone count as unavailable for all others.
        """
        found = await self._request_validation(own, own, {"nocatalog": "1"})
        if isinstance(found, int):
            raise ConnectionError(f"Keystone responded with {found} when validating the gateway's own token")

    async def get_as_system(self, *paths: str) -> list[bytes]:
        """GET each path with a system-scoped token, and return the response bodies. Raises KeystoneAway."""
        async with self._long_timeout():
            token = await self._system_token()
            return [await self._get(path, token) for path in paths]

    async def endpoints(self, service_type: str, interface: str, region: str | None) -> set[str]:
        """Return a service's URLs in the service catalogue; without `region`, of all regions. Raises KeystoneAway."""
        async with self._long_timeout():
            _, token = await keystone_login.log_in(self._http(), self._config.url, self._login())
            services = msgspec.convert(token.get("catalog", []), list[_Service])
        return {
            endpoint.url
            for service in services
            if service.type == service_type
            for endpoint in service.endpoints
            if endpoint.interface == interface and region in (None, endpoint.region_id)
        }

    async def has_projects(self, ids: list[str]) -> list[bool]:
        """Return, for each ID, whether Keystone has an enabled project with it. Raises KeystoneAway.

        The gateway's usual token suffices if it has the role `admin`. Otherwise a system-scoped token is used.
        """
        async with self._long_timeout():
            token = await self._ensure_token()
            with contextlib.suppress(PermissionError):
                return [await self._has_project(project, token) for project in ids]
            token = await self._system_token()
            return [await self._has_project(project, token) for project in ids]

    async def _has_project(self, project: str, token: str) -> bool:
        if not re.fullmatch(r"[\w-]+", project, re.ASCII):  # an owner can be any string, and must not change the path
            return False
        url = f"{self._config.url}/projects/{project}"
        headers = {"X-Auth-Token": token}
        async with self._http().get(url, headers=headers, allow_redirects=False) as response:
            if response.status in (401, 403):
                if response.status == 401 and self._own_token == token:
                    self._own_token = None
                raise PermissionError(f"Keystone responded with {response.status} to GET projects/ID")
            if response.status not in (200, 404):
                raise ConnectionError(f"Keystone responded with {response.status} to GET projects/ID")
            return (
                response.status == 200
                and msgspec.json.decode(await whole_body(response), type=_ProjectResponse).project.enabled
            )

    async def _system_token(self) -> str:
        login = keystone_login.for_system(self._login())
        return (await keystone_login.log_in(self._http(), self._config.url, login))[0]

    @contextlib.asynccontextmanager
    async def _long_timeout(self) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(_SYSTEM_WAIT_S):
                yield
        except PermissionError as error:
            raise KeystoneAway(f"{error}, or the user lacks the role `reader` for the whole system") from error
        except (TimeoutError, aiohttp.ClientError, OSError, DataUnavailable, msgspec.DecodeError) as error:
            raise KeystoneAway(cause_of(error)) from error

    async def _get(self, path: str, token: str) -> bytes:
        headers = {"X-Auth-Token": token}
        async with self._http().get(f"{self._config.url}/{path}", headers=headers, allow_redirects=False) as response:
            if response.status != 200:
                raise ConnectionError(f"Keystone responded with {response.status} to GET {path}")
            return await whole_body(response, _LIMITS_MAX_BYTES)

    def _parse_token(self, body: bytes, keystone_s: float | None) -> SeenToken:
        """Parse Keystone's description of a token. `keystone_s` is the time by Keystone's clock, if it has sent one.

        If the two clocks differ, the result's times are those that end the token's use sooner.
        """
        token = msgspec.json.decode(body, type=_TokenResponse).token
        if len(token.roles) > ROLES_MAX:  # a command to the registry can't carry more
            raise Forbidden(
                f"the token has {len(token.roles)} roles, and a gateway accepts {ROLES_MAX}: use one with fewer"
            )
        rules = token.application_credential.access_rules if token.application_credential else None
        now_us = self._now_us()
        expires_us = _microseconds(token.expires_at)
        if keystone_s is not None:
            keystone_us = round(keystone_s * 1e6)
        elif known_time.may_lag():  # for all that is known here, the token is about to expire
            keystone_us = expires_us
        else:
            keystone_us = now_us
        return {
            "user": token.user.id,
            "project": token.project.id if token.project else None,
            "roles": sorted({role.name.lower() for role in token.roles}),
            "expires_at": max(0, expires_us - max(0, keystone_us - now_us)),
            "confirmed_at": min(now_us, keystone_us + _DATE_PRECISION_US),
            "access_rules": None if rules is None else self._for_this_service(rules),
            "user_domain_id": token.user.domain.id,
            "is_admin_project": token.is_admin_project,
            "project_domain_id": token.project.domain.id if token.project else None,
        }

    def _for_this_service(self, rules: list[AccessRule]) -> list[AccessRule]:
        """Return the access rules that apply to the image service.

        Raises Forbidden if they are too many or too long.
        """
        service = self._config.service_type
        rules = [rule for rule in rules if rule["service"] == service]
        chars = sum(len(rule["method"]) + len(rule["path"]) for rule in rules)
        if len(rules) > _RULES_MAX or chars > _RULES_MAX_CHARS:
            raise Forbidden(
                f"the application credential has {len(rules)} access rules with {chars} characters for the service "
                f"{service}, and a gateway accepts {_RULES_MAX} with {_RULES_MAX_CHARS}: combine them with * and **"
            )
        return rules

    async def _ensure_token(self) -> str:
        async with self._logging_in:
            if self._own_token is None:
                self._own_token, _ = await keystone_login.log_in(self._http(), self._config.url, self._login())
            return self._own_token

    def _login(self) -> keystone_login.Document:
        config = self._config
        if config.application_credential_id:
            return keystone_login.by_application_credential(
                config.application_credential_id, read_secret(config.application_credential_secret_file)
            )
        return keystone_login.by_password(
            config.user, read_secret(config.password_file), config.user_domain, config.project, config.project_domain
        )

    def _http(self) -> aiohttp.ClientSession:
        if self._session is None:
            context = create_tls_context(self._config.ca_file)
            self._session = aiohttp.ClientSession(connector=HttpConnector(context))
        return self._session

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()


def _microseconds(time: datetime) -> int:
    """Convert a time to microseconds since 1970, or to 0 if it is earlier. A naive time is UTC, as in Keystone."""
    return max(0, round(time.replace(tzinfo=time.tzinfo or UTC).timestamp() * 1_000_000))
