"""The HTTP client for the internal API of the group's other gateways (`zonegw.group.app`).

A request ends shortly after the Raft link shows that its gateway is gone, so no wait depends on TCP's timeouts. Image
data have connections of their own, so a small request never waits behind them.
"""

import asyncio
import ssl
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import aiohttp
import orjson
from aiohttp.connector import Connection
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from raftreg.listeners import request_log
from raftreg.model.feature_levels import FEATURE_LEVEL_MIN
from raftreg.protocol.http_once import send_once
from raftreg.raft.clock import now
from raftreg.service.causes import cause_of
from raftreg.service.workers import Worker
from raftreg.wan.outgoing import HttpConnector
from zonegw.api.file_response import PIECE_BYTES
from zonegw.config.limits import Limits
from zonegw.errors import GatewaysAway, NotFound
from zonegw.group.replica import Replica
from zonegw.http_client.responses import whole_body
from zonegw.identity.static_tokens import REVOCATIONS_PATH, TokenState

SETTINGS_PATH = "/settings"
STATUS_PATH = "/status"
TOO_OLD = "the gateway's release is too old for this group: upgrade it"
# A field that the status has in every release with which this one runs. The hellos don't tell these releases apart.
_REQUIRED_FIELD = "limits_used"
# The interval between two probes, and the shorter interval for a gateway that has not responded yet.
_PROBE_EVERY_S = 2.0
_PROBE_AGAIN_S = 0.1
# A link that breaks on a busy machine is back within this time.
_LINK_GRACE_S = 1.0
# A gateway that was paused, or restarts, reconnects within this time.
_RETURN_S = 5.0
_CONNECT_MAX_S = 2.0
# Concurrent TLS handshakes of one pool with one gateway. Each costs both sides about a millisecond.
_OPENING_MAX = 16
# Load adds at most half a minute to a deadline.
_RENEWALS_MAX = 10
_RENEWAL_MAX_S = 3.0
# Limits for the lines and headers of requests and responses: all that a client may send, plus what forwarding adds.
FIELD_MAX_BYTES = 64 << 10
FIELDS_MAX = 256
# The longest response is a page of parked writes.
_RESPONSE_MAX_BYTES = 128 << 20


class PeerAway(GatewaysAway):
    """A request to another gateway of the group failed. With `is_unsent`, it certainly had no effect there."""

    def __init__(self, name: str, cause: str, *, is_unsent: bool = False) -> None:
        super().__init__(
            "another gateway of this zone does not respond correctly", cause=f"{name}: {cause}", retry_after_s=1
        )
        self.is_unsent = is_unsent


@dataclass(frozen=True, slots=True)
class PeerResponse:
    status: int
    headers: CIMultiDictProxy[str]
    body: bytes

    @property
    def text(self) -> str:
        return f"{self.status} {self.body[:300].decode(errors='replace')}"


class _Watch:
    """The timeout of one request to the gateway `name`. It is extended a few times while the group is overloaded."""

    def __init__(self, name: str, timeout: asyncio.Timeout, replica: Replica, max_s: float) -> None:
        self.name = name
        self.max_s = max_s
        self._timeout = timeout
        self._replica = replica
        self.is_connected = False
        self._is_over = False
        self._timer: asyncio.TimerHandle | None = None
        self.allow(max_s)

    def allow(self, seconds: float | None, renewals: int = _RENEWALS_MAX) -> None:
        """Restart the timeout so that it expires in `seconds`; None suspends it."""
        if self._timer is not None:
            self._timer.cancel()
        if seconds is not None and not self._is_over:
            due = partial(self._due, seconds, renewals, self._replica.raft.stalls.total_s)
            self._timer = asyncio.get_running_loop().call_later(seconds, due)

    def _due(self, seconds: float, renewals: int, stalled_s: float) -> None:
        if renewals and self._replica.was_busy(stalled_s):
            self.allow(min(seconds, _RENEWAL_MAX_S), renewals - 1)
        else:
            self.expire()

    def expire(self) -> None:
        if not self._is_over:
            self.end()
            self._timeout.reschedule(0)

    def end(self) -> None:
        self._is_over = True
        self.allow(None)


_WATCH: ContextVar[_Watch] = ContextVar("watch")


class _Pool(HttpConnector):
    """An unbounded connection pool that opens only a few connections per gateway at a time.

    So neither a loop iteration nor the other gateway's backlog has hundreds of handshakes, and waiting requests reuse
    connections that become free.
    """

    def __init__(self, tls: ssl.SSLContext, limits: Limits) -> None:
        super().__init__(tls, limit=0, keepalive_timeout=limits.connection_idle_max_s / 2)
        self._turns: defaultdict[str, asyncio.Semaphore] = defaultdict(partial(asyncio.Semaphore, _OPENING_MAX))

    async def connect(self, *arguments: Any, **options: Any) -> Connection:
        watch = _WATCH.get()
        watch.allow(None)
        async with self._turns[watch.name]:
            watch.allow(min(watch.max_s, _CONNECT_MAX_S))
            connection = await super().connect(*arguments, **options)
        watch.is_connected = True
        watch.allow(watch.max_s)
        return connection


def _session(pool: _Pool) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(
        connector=pool,
        middlewares=(send_once,),
        auto_decompress=False,
        timeout=aiohttp.ClientTimeout(total=None),
        cookie_jar=aiohttp.DummyCookieJar(),
        max_field_size=FIELD_MAX_BYTES,
        max_headers=FIELDS_MAX,
        skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
    )


class _StreamedBody:
    """A streamed request body, each piece of which the receiver must accept within `max_s`.

    `problem` is the exception that the body's source raised, if any.
    """

    def __init__(self, body: AsyncIterator[bytes], max_s: float) -> None:
        self._body = body
        self._max_s = max_s
        self.has_begun = False
        self.problem: Exception | None = None

    async def pieces(self, watch: _Watch) -> AsyncIterator[bytes]:
        self.has_begun = True
        watch.allow(None)
        try:
            async for piece in self._body:
                watch.allow(self._max_s)
                yield piece
                watch.allow(None)
        except Exception as error:
            self.problem = error
            raise
        finally:
            watch.allow(self._max_s)


class Peers:
    """The client for the group's other gateways, which also tracks whether they are reachable.

    Gateways are addressed by their peer names, which their certificates must match. A connected gateway whose release
    is `too_old` counts as unreachable: it gets no requests, copies or leadership, and its own requests are refused.
    """

    def __init__(self, replica: Replica, limits: Limits) -> None:
        self._replica = replica
        self._limits = limits
        context = replica.holder.client_context(checks_name=True)
        self._small = _session(_Pool(context, limits))
        self._bulk = _session(_Pool(context, limits))
        self._watches: set[_Watch] = set()
        self._linked_at: dict[str, float] = {}
        # For each connected gateway: its last response to `probe`, or why there is none.
        self._settings: dict[str, dict[str, str]] = {}
        self._unreachable: dict[str, str] = {}
        self._probe_all_at = 0.0
        self.too_old: set[str] = set()
        # The highest feature level that each peer supports, as of its last hello. This outlasts a broken link.
        self._levels: dict[str, int] = {}
        replica.on_period(self._track_links)
        replica.require_of_gateways(self._settings.__contains__)

    @property
    def name(self) -> str:
        return self._replica.name

    def others(self) -> list[str]:
        """Return the names of the group's other voting gateways, excluding witnesses."""
        return [name for name in self._replica.gateways() if name != self.name]

    def linked(self) -> list[str]:
        """Return the other voting gateways whose Raft link is connected."""
        return [name for name in self.others() if self._replica.raft.status.is_linked(name)]

    def is_impaired(self, name: str) -> bool:
        """Return whether the gateway `name` has reported that its disk is nearly full, or much slower than this
        gateway's.
        """
        raft = self._replica.raft
        return raft.pace.is_slower(name) or name in raft.storage_reports.of_others()

    def links_made(self) -> int:
        """Return a counter that grows whenever a voter connects. It reveals a restart between two calls of `linked`."""
        return self._replica.raft.transport.links_made

    def recently_disconnected(self) -> list[str]:
        """Return the other gateways that disconnected within the last few seconds, and so may be about to reconnect."""
        return [name for name in self.others() if name in self._linked_at and name not in self.linked()]

    def lowest_level(self, in_force: int) -> int:
        """Return the highest feature level that all gateways of the group support, since any of them may lead next.

        An unreachable gateway counts with the level of its last hello. Only this gateway can count as below `in_force`.
        """
        members = self._replica.raft.members.effect.members
        others = [name for name, member in members.items() if member.api and name != self.name]
        levels = [max(self._levels.get(name, in_force), in_force) for name in others]
        return min([self._replica.supported_level, *levels])

    async def find_unaware_of_withdrawals(self) -> list[str]:
        """Return the other gateways that may not know an operator's withdrawal of an image: the unreachable ones."""
        await asyncio.gather(*map(self._probe, self.linked()))
        aware = {name for name in self.linked() if name in self._settings}
        return sorted(set(self.others()) - aware)

    async def confirm_revocation(self, token_id: str) -> dict[str, TokenState]:
        """Wait until the other gateways have applied a static token's revocation, and return what each reports."""

        async def ask(name: str) -> TokenState:
            if name in self.too_old:
                return "unsupported"
            if name not in self.linked():
                return "unreachable"
            try:
                response = await self.request(name, "POST", REVOCATIONS_PATH, token_id.encode(), max_s=_RETURN_S)
            except PeerAway:
                return "unreachable"
            if response.status == 200:
                return cast(TokenState, response.body.decode())
            return "unsupported" if response.status == NotFound.http_status else "unreachable"

        names = self.others()
        return dict(zip(names, await asyncio.gather(*map(ask, names)), strict=True))

    # Probes of the gateways' APIs. Raft may work although an API address is wrong, or its port is closed.

    def worker(self) -> Worker:
        """Return the worker that polls each connected gateway for its settings, which also shows that its API works."""
        return Worker(self._probe_due, _PROBE_AGAIN_S)

    async def _probe_due(self) -> None:
        raft = self._replica.raft
        members = raft.members.effect.members
        linked = [name for name in members if members[name].api and raft.status.is_linked(name)]
        if now() < self._probe_all_at:
            linked = [name for name in linked if name not in self._settings]
        else:
            self._probe_all_at = now() + _PROBE_EVERY_S
        await asyncio.gather(*map(self._probe, linked))

    async def _probe(self, name: str) -> None:
        if name in self.too_old:  # until its link breaks
            return
        try:
            settings = await self._fetch(name, SETTINGS_PATH)
            if name not in self._settings and await self._is_too_old(name):
                self.too_old.add(name)
                self._unreachable.pop(name, None)
                return
        except PeerAway as error:
            self._settings.pop(name, None)
            self._unreachable[name] = error.cause
        else:
            self._settings[name] = settings
            self._unreachable.pop(name, None)

    async def _is_too_old(self, name: str) -> bool:
        if self._replica.links.levels().get(name, 0) >= FEATURE_LEVEL_MIN:
            return False
        return _REQUIRED_FIELD not in await self._fetch(name, STATUS_PATH)

    async def _fetch(self, name: str, path: str) -> Any:
        response = await self.request(name, "GET", path, max_s=self._limits.fetch_idle_max_s)
        if response.status != 200:
            raise PeerAway(name, response.text)
        return orjson.loads(response.body)

    def describe_problems(self, settings: Mapping[str, str]) -> list[str]:
        """Return status messages about the gateways that are too old, whose API is unreachable, or whose settings
        differ from `settings`.
        """
        urls = self._replica.addresses.api()
        unreachable = [
            f"no response at {urls.get(name)} from {cause}. That address must lead to the gateway's group.api_listen; "
            "`zonegw peer move` corrects it"
            for name, cause in self._unreachable.items()
        ]
        differences = [
            f"{setting} of {name} and {self.name} differ: all gateways need the same"
            for name, theirs in self._settings.items()
            for setting in settings
            if theirs.get(setting) != settings[setting]
        ]
        return [f"{name}: {TOO_OLD}" for name in sorted(self.too_old)] + unreachable + differences

    def leader_unreachable(self) -> PeerAway | None:
        """Return the error for writes if the leader is connected by Raft but its API is unreachable, else None."""
        leader = self._replica.raft.leader
        if leader is not None and leader in self.too_old:
            return PeerAway(leader, TOO_OLD)
        return PeerAway(leader, "its API can't be reached") if leader and leader in self._unreachable else None

    # Requests.

    def _track_links(self) -> None:
        checked_at = now()
        self._levels |= self._replica.links.levels()
        self.too_old = set(filter(self._replica.raft.status.is_linked, self.too_old))
        for known in (self._settings, self._unreachable):
            for name in [name for name in known if not self._replica.raft.status.is_linked(name)]:
                del known[name]
        self._linked_at = {name: since for name, since in self._linked_at.items() if checked_at - since < _RETURN_S}
        self._linked_at |= dict.fromkeys(
            (*self._replica.raft.status.connected, *self._replica.raft.observers), checked_at
        )
        for watch in self._watches:
            if watch.name not in self._linked_at or checked_at - self._linked_at[watch.name] >= _LINK_GRACE_S:
                watch.expire()

    @asynccontextmanager
    async def _watching(self, name: str, max_s: float) -> AsyncIterator[_Watch]:
        """Run the block with a timeout, which raises TimeoutError after `max_s` or when the gateway's Raft link is
        lost.

        The timeout is extended a few times while the group is overloaded.
        """
        async with asyncio.timeout(None) as timeout:
            watch = _Watch(name, timeout, self._replica, max_s)
            token = _WATCH.set(watch)
            self._watches.add(watch)
            try:
                yield watch
            finally:
                _WATCH.reset(token)
                watch.end()
                self._watches.discard(watch)

    async def _request(
        self, session: aiohttp.ClientSession, name: str, method: str, path: str, **options: Any
    ) -> aiohttp.ClientResponse:
        url = self._replica.addresses.api().get(name)
        if url is None:
            raise PeerAway(name, "it has no API address in the group", is_unsent=True)
        if name in self.too_old:
            raise PeerAway(name, TOO_OLD, is_unsent=True)
        target = URL(url + path, encoded=True)
        if (request_id := request_log.CURRENT_ID.get()) is not None:
            options["headers"] = CIMultiDict(options.get("headers") or ())
            options["headers"][request_log.HEADER] = request_id
        return await session.request(method, target, server_hostname=name, allow_redirects=False, **options)

    async def request(
        self,
        name: str,
        method: str,
        path: str,
        body: bytes | AsyncIterator[bytes] | None = None,
        *,
        max_s: float,
        headers: Any = None,
    ) -> PeerResponse:
        """Send a request to the gateway `name`, without retries, and return its response.

        `max_s` limits the wait for the response, and for each piece of a streamed body. Such a body is not read before
        the gateway has accepted the request. Raises PeerAway, and the errors of `body`.
        """
        sent = None if body is None or isinstance(body, bytes) else _StreamedBody(body, max_s)
        try:
            async with self._watching(name, max_s) as watch:
                options = {"data": body} if sent is None else {"data": sent.pieces(watch), "expect100": True}
                session = self._small if sent is None else self._bulk
                async with await self._request(session, name, method, path, headers=headers, **options) as response:
                    return PeerResponse(
                        response.status, response.headers, await whole_body(response, _RESPONSE_MAX_BYTES)
                    )
        except (aiohttp.ClientError, OSError) as error:  # TimeoutError is one
            if sent is not None and sent.problem is not None:
                raise sent.problem from None
            is_sent = watch.is_connected if sent is None else sent.has_begun
            raise PeerAway(name, cause_of(error), is_unsent=not is_sent) from None

    async def read(self, name: str, path: str, start: int, end: int | None = None) -> AsyncGenerator[bytes]:
        """Stream a file's bytes from `start` up to `end` from the gateway `name`. Raises NotFound or PeerAway."""
        last = "" if end is None else end - 1
        headers: Mapping[str, str] = {"Range": f"bytes={start}-{last}"} if start or end else {}
        watching = partial(self._watching, name, self._limits.fetch_idle_max_s)
        try:
            async with watching():
                response = await self._request(self._bulk, name, "GET", path, headers=headers)
            async with response:
                if response.status == NotFound.http_status:
                    raise NotFound("the image's data are gone or unusable at the gateway that had them")
                if response.status != (206 if headers else 200):
                    raise PeerAway(name, f"it responded with HTTP status {response.status}")
                while True:
                    async with watching():
                        piece = await response.content.read(min(PIECE_BYTES, self._limits.data_chunk_bytes))
                    if not piece:
                        return
                    yield piece
        except (aiohttp.ClientError, OSError) as error:
            raise PeerAway(name, cause_of(error)) from None

    async def close(self) -> None:
        await self._small.close()
        await self._bulk.close()
