"""Determines a client's identity from the tokens in its request headers."""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, replace
from hashlib import sha256
from urllib.parse import unquote

from raftreg.credentials.expiry import Expiry
from raftreg.service.known_time import known_time
from raftreg.service.problems import Problem
from zonegw.access.identity import Identity, Scope, Service
from zonegw.config.gateway import Auth
from zonegw.config.keystone import KeystoneAuth
from zonegw.config.limits import Limits
from zonegw.errors import Forbidden, Unauthenticated, Unavailable
from zonegw.identity.access_rules import matches
from zonegw.identity.keystone import Keystone, KeystoneAway
from zonegw.identity.seen_tokens import TokenStore
from zonegw.identity.static_tokens import TokenFile, TokenState, static_identity
from zonegw.records import AccessRule, SeenToken

_HOUR_US = 3600 * 1_000_000
# Keystone's tokens have some hundred bytes. A longer header is not worth a request.
_TOKEN_CHARS_MAX = 8192


@dataclass(frozen=True, slots=True)
class Credentials:
    """The parts of a request that authentication needs.

    `sender` identifies the client for fair queueing, by its address or an earlier token. `path` is percent-decoded.
    """

    sender: str
    token: str | None
    service_token: str | None
    method: str
    path: str


@dataclass(frozen=True, slots=True)
class Client:
    """An authenticated client. `is_cached` means that Keystone was unavailable, so an earlier validation was used."""

    identity: Identity
    is_cached: bool = False


@dataclass(frozen=True, slots=True)
class _CachedToken:
    """A validated token in the in-memory cache. `asked_at` is the time of the validation, on the monotonic clock."""

    seen: SeenToken
    client: Client
    asked_at: float


class Authenticator:
    """Authenticates requests with the configured methods, in this order: static tokens, Keystone, no authentication.

    `is_revoked` returns whether the zone has revoked the static token with an ID.
    """

    def __init__(self, auth: Auth, keystone: "KeystoneTokens | None", is_revoked: Callable[[str], bool]) -> None:
        file = auth.tokens_file if "tokens" in auth.methods else None
        self._tokens = TokenFile(file, is_revoked) if file else None
        self._keystone = keystone
        self._projects = auth.projects
        self._everyone: Client | None = None
        if "none" in auth.methods:
            self._everyone = Client(static_identity("anonymous", auth.none_project, ["admin"]))
        sources = (keystone.keystone if keystone else None, self._tokens)
        self.problems: list[Problem] = [source.problem for source in sources if source is not None]
        self.limits = [self._tokens.limit] if self._tokens else []

    def token_expiries(self) -> list[Expiry]:
        """Return the expiry of the static token that expires next, or nothing if no valid token has an expiry."""
        return self._tokens.next_expiry() if self._tokens else []

    def state_of_revoked(self, token_id: str) -> TokenState:
        """Return whether this gateway's file has the revoked token, which shows that its ID was not mistyped."""
        return "in_file" if self._tokens and self._tokens.has(token_id) else "not_in_file"

    def tokens_fingerprint(self, revoked: frozenset[str]) -> bytes:
        """Return a hash of the static tokens other than the `revoked` ones."""
        return self._tokens.fingerprint(revoked) if self._tokens else b""

    def known(self, token: str | None) -> Client | None:
        """Return the client for a static or recently validated token. If None, the caller must use `identify`.

        This fast path is only for requests without a service token.
        """
        if not token:
            return None
        client = self._static(token)
        if not client and self._keystone:
            client = self._keystone.known(token)
        return self._mapped(client) if client and self._projects else client

    async def identify(self, credentials: Credentials) -> Client:
        """Authenticate a request, and return its client.

        Raises Unauthenticated, Forbidden, or Unavailable if Keystone is needed and can't validate the token.
        """
        try:
            client = await self._identify(credentials)
        except Unauthenticated as error:
            if self._keystone is not None:
                error.challenge = self._keystone.challenge
            raise
        return self._mapped(client)

    def _mapped(self, client: Client) -> Client:
        project = self._projects.get(client.identity.project)
        return client if project is None else replace(client, identity=replace(client.identity, project=project))

    def _static(self, token: str) -> Client | None:
        if self._tokens is None:
            return None
        found = self._tokens.find(token)
        if not found and "%" in token:  # glanceclient sends tokens percent-encoded
            found = self._tokens.find(unquote(token))
        return Client(found) if found else None

    async def _identify(self, credentials: Credentials) -> Client:
        token = credentials.token
        if token and (client := self._static(token)):
            return client
        if token and self._keystone is not None:
            return await self._keystone.identify(credentials)
        if self._everyone is not None:
            return self._everyone
        raise Unauthenticated("the X-Auth-Token is not valid" if token else "send a token in X-Auth-Token")


class KeystoneTokens:
    """Authenticates clients by their Keystone tokens, and caches the results.

    A validation is reused for `token_cache_max_s`. While Keystone is unavailable, a token that it has validated stays
    valid until it expires, but at most for `offline_token_max_h` after the validation.
    """

    def __init__(
        self,
        config: KeystoneAuth,
        seen: TokenStore,
        limits: Limits,
        *,
        now_us: Callable[[], int],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._config = config
        self._now_us = now_us
        self._clock = clock
        self.keystone = Keystone(config, limits.keystone_requests_max, now_us=now_us, clock=clock)
        self._seen = seen
        self._known: OrderedDict[str, _CachedToken] = OrderedDict()
        self._known_max = limits.tokens_cached_max
        self._service_roles = {role.lower() for role in config.service_token_roles}
        self._validations: dict[tuple[str, bool], asyncio.Task[_CachedToken]] = {}
        self.challenge = f'Keystone uri="{config.url}"'

    def known(self, encoded_token: str) -> Client | None:
        """Return the client for a recently validated, project-scoped token without access rules, or else None."""
        known = self._fresh(unquote(encoded_token), by_service=False)
        if known is None or known.seen["project"] is None or known.seen["access_rules"] is not None:
            return None
        return known.client

    def _fresh(self, token: str, *, by_service: bool) -> _CachedToken | None:
        known = self._known.get(token)
        if known is None or self._clock() - known.asked_at > self._config.token_cache_max_s:
            return None
        return known if self._is_current(known.seen, by_service=by_service) else None

    async def identify(self, credentials: Credentials) -> Client:
        """Validate the request's user token and any service token, and return the client.

        Raises Unauthenticated, Forbidden or Unavailable.
        """
        if credentials.service_token is None:
            return await self._identify_user(credentials, frozenset())
        try:
            service = await self._validate(credentials.service_token, credentials.sender, by_service=False)
        except Unauthenticated as error:
            raise Unauthenticated("the X-Service-Token is not valid") from error
        except Unavailable as outage:
            # The user's own token may be good, and known here.
            try:
                return await self._identify_user(credentials, frozenset())
            except Unauthenticated:
                raise outage from None
        owner = service.client.identity
        client = await self._identify_user(credentials, owner.roles)
        sender = Service(owner.user, owner.project, owner.roles, owner.scope)
        return replace(client, identity=replace(client.identity, service=sender))

    async def _identify_user(self, credentials: Credentials, service_roles: frozenset[str]) -> Client:
        """Validate the user's token, check its scope and access rules, and return the client.

        `service_roles` are the roles of the request's service token, if it has one.
        """
        by_service = not self._service_roles.isdisjoint(service_roles)
        known = await self._validate(credentials.token or "", credentials.sender, by_service=by_service)
        if known.seen["project"] is None:
            raise Forbidden("the token is not scoped to a project: request one for the project whose images you use")
        rules = known.seen["access_rules"]
        if rules is not None and not by_service and not self._permits(rules, credentials):
            raise Unauthenticated("the access rules of the application credential don't permit this request")
        if not by_service:
            return known.client
        return replace(known.client, identity=replace(known.client.identity, service_roles=service_roles))

    async def _validate(self, encoded_token: str, sender: str, *, by_service: bool) -> _CachedToken:
        """Validate a token from the cache or with Keystone.

        With `by_service`, a recently expired token is accepted too.
        """
        token = unquote(encoded_token)
        if (known := self._fresh(token, by_service=by_service)) is not None:
            return known
        if len(token) > _TOKEN_CHARS_MAX or not token.isascii() or not token.isprintable():
            raise Unauthenticated("the X-Auth-Token is not valid")
        # Concurrent requests with the same token share one validation.
        validation = self._validations.get((token, by_service))
        if validation is None:
            validation = self._validations[token, by_service] = asyncio.create_task(
                self._validate_online(token, sender, by_service)
            )
            validation.add_done_callback(lambda _: self._validations.pop((token, by_service)))
        return await asyncio.shield(validation)

    async def _validate_online(self, token: str, sender: str, by_service: bool) -> _CachedToken:
        key = sha256(token.encode()).digest()
        try:
            seen = await self.keystone.validate_token(token, sender=sender, allow_expired=by_service)
        except KeystoneAway:
            if token not in self._known:
                await self._seen.ready()
            return self._validate_offline(token, key, by_service)
        passed_us = known_time.surely_passed_us(self._now_us())
        if seen is None:
            before = self._known.pop(token, None)
            # Keep the record of a token that has merely expired: it may come again with a service token.
            if before is None or before.seen["expires_at"] > passed_us:
                await self._seen.ready()
                self._seen.drop(key)
            raise Unauthenticated("the X-Auth-Token is not valid")
        known = self._known[token] = _CachedToken(seen, Client(_identity(seen)), self._clock())
        self._known.move_to_end(token)
        if len(self._known) > self._known_max:
            self._known.popitem(last=False)
        self._seen.put(key, seen, passed_us - round(self._config.expired_token_max_h * _HOUR_US))
        return known

    def _validate_offline(self, token: str, key: bytes, by_service: bool) -> _CachedToken:
        """Validate a token by Keystone's earlier response, while Keystone is unavailable.

        Raises Unavailable if there is no recent enough response, or Unauthenticated if the token has expired.
        """
        known = self._known.get(token)
        if known is not None:
            seen: SeenToken | None = known.seen
        else:  # a stored token may have expired while the machine was off
            seen = None if known_time.may_lag() else self._seen.get(key)
        latest = self._now_us() - round(self._config.offline_token_max_h * _HOUR_US)
        if seen is None or seen["confirmed_at"] < latest:
            raise Unavailable(
                "this gateway can't check the token with Keystone now: try again later, or use a token that this zone "
                "has seen lately. Its operator finds the cause with `zonegw status`",
                retry_after_s=round(self._config.retry_s) or 1,
            )
        if not self._is_current(seen, by_service=by_service):
            raise Unauthenticated("the token has expired")
        return _CachedToken(seen, Client(_identity(seen), is_cached=True), self._clock())

    def _is_current(self, seen: SeenToken, *, by_service: bool) -> bool:
        grace_us = round(self._config.expired_token_max_h * _HOUR_US) if by_service else 0
        return self._now_us() < seen["expires_at"] + grace_us

    def _permits(self, rules: list[AccessRule], credentials: Credentials) -> bool:
        return any(
            rule["service"] == self._config.service_type
            and rule["method"].upper() == credentials.method
            and matches(rule["path"], credentials.path)
            for rule in rules
        )

    async def close(self) -> None:
        """Cancel the running validations, and close the connections to Keystone."""
        for validation in list(self._validations.values()):
            validation.cancel()
        await self.keystone.close()


def _identity(seen: SeenToken) -> Identity:
    scope = None
    if "is_admin_project" in seen:
        scope = Scope(seen["user_domain_id"], seen["project_domain_id"], seen["is_admin_project"])
    return Identity(seen["user"], seen["project"] or "", frozenset(seen["roles"]), scope=scope)
