"""Client of the group's other gateways, at their API (`zonegw.group.app`).

A request ends as soon as the Raft link shows that its gateway is gone, so no wait depends on TCP's timeouts.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import aiohttp
import orjson
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from raftreg.causes import cause_of
from raftreg.listeners import request_log
from raftreg.protocol.http_once import send_once
from raftreg.raft.clock import now
from zonegw.config.limits import Limits
from zonegw.errors import GatewaysAway, NotFound
from zonegw.group.replica import Replica
from zonegw.remote_answers import whole_body

SETTINGS_PATH = "/settings"
# Between two probes; shorter while a gateway has not answered one.
_PROBE_EVERY_S, _PROBE_AGAIN_S = 2.0, 0.1
# A link that breaks on a busy machine is back within this time.
_LINK_GRACE_S = 1.0
_CONNECT_MAX_S = 2.0
# Of the lines and headers of requests and answers: all that a client may send, and what forwarding adds.
FIELD_MAX_BYTES, FIELDS_MAX = 64 << 10, 256
# The longest answer is a page of parked writes.
_ANSWER_MAX_BYTES = 128 << 20


class PeerAway(GatewaysAway):
    """Another gateway of the group did not answer. With `is_unsent` it has surely done nothing."""

    def __init__(self, name: str, cause: str, *, is_unsent: bool = False) -> None:
        super().__init__("another gateway of this zone does not answer", cause=f"{name}: {cause}", retry_after_s=1)
        self.is_unsent = is_unsent


@dataclass(frozen=True, slots=True)
class Answer:
    status: int
    headers: CIMultiDictProxy[str]
    body: bytes

    @property
    def text(self) -> str:
        return f"{self.status} {self.body[:300].decode(errors='replace')}"


class _Watch:
    """The deadline of one wait for the gateway `name`."""

    def __init__(self, name: str, timeout: asyncio.Timeout) -> None:
        self.name, self._timeout = name, timeout
        self.is_over = False

    def allow(self, seconds: float | None) -> None:
        """Wait so long from now on; None: without limit."""
        if not self.is_over and not self._timeout.expired():
            self._timeout.reschedule(None if seconds is None else asyncio.get_running_loop().time() + seconds)


class _Sent:
    """A body on its way. Each piece must be taken within `max_s`. `problem` ended it on this side."""

    def __init__(self, body: AsyncIterator[bytes], max_s: float) -> None:
        self._body, self._max_s = body, max_s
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
    """Gateways are named as in the group; their certificates must have these names."""

    def __init__(self, replica: Replica, limits: Limits) -> None:
        self._replica, self._limits = replica, limits
        context = replica.holder.client_context(checks_name=True)
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=context, limit=0), middlewares=(send_once,), auto_decompress=False,
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=_CONNECT_MAX_S), cookie_jar=aiohttp.DummyCookieJar(),
            skip_auto_headers=("Accept", "Accept-Encoding", "Content-Type", "User-Agent"),
            max_field_size=FIELD_MAX_BYTES, max_headers=FIELDS_MAX,
        )  # fmt: skip
        self._watches: set[_Watch] = set()
        self._linked_at: dict[str, float] = {}
        # Of linked gateways: their last answer to `probe`, or why there is none.
        self._settings: dict[str, dict[str, str]] = {}
        self._unreachable: dict[str, str] = {}
        replica.on_period(self._check)
        replica.require_of_gateways(self._settings.__contains__)

    @property
    def name(self) -> str:
        return self._replica.name

    def others(self) -> list[str]:
        """The other gateways that vote."""
        return [name for name in self._replica.gateways() if name != self.name]

    def linked(self) -> list[str]:
        """Those of them that are connected."""
        return [name for name in self.others() if self._replica.raft.status.is_linked(name)]

    # Whether their APIs answer. The log may pass although an address is wrong, or a port is closed.

    async def probe(self) -> None:
        """Ask each linked gateway for its settings, which shows that its API works; never returns."""
        raft, all_at = self._replica.raft, 0.0
        while True:
            members = raft.members.effect.members
            linked = [name for name in members if members[name].api and raft.status.is_linked(name)]
            if now() < all_at:
                linked = [name for name in linked if name not in self._settings]
            else:
                all_at = now() + _PROBE_EVERY_S
            await asyncio.gather(*map(self._probe, linked))
            await asyncio.sleep(_PROBE_AGAIN_S)

    async def _probe(self, name: str) -> None:
        try:
            answer = await self.ask(name, "GET", SETTINGS_PATH, max_s=self._limits.fetch_idle_max_s)
            if answer.status != 200:
                raise PeerAway(name, answer.text)
        except PeerAway as away:
            self._settings.pop(name, None)
            self._unreachable[name] = away.cause
        else:
            self._settings[name] = orjson.loads(answer.body)
            self._unreachable.pop(name, None)

    def problems(self, settings: Mapping[str, str]) -> list[str]:
        """The gateways whose API doesn't answer, or whose settings differ from these."""
        urls = self._replica.addresses.api()
        return [
            *(f"no answer at {urls.get(name)} from {cause}. That address must lead to its group.api_listen; `zonegw "
              "peer move` corrects it" for name, cause in self._unreachable.items()),
            *(f"{what} of {name} and {self.name} differ: all gateways need the same"
              for name, theirs in self._settings.items() for what in settings if theirs.get(what) != settings[what]),
        ]  # fmt: skip

    def leader_unreachable(self) -> PeerAway | None:
        """The refusal of writes at a follower that gets the log, and can't forward."""
        leader = self._replica.raft.leader
        return PeerAway(leader, "its API can't be reached") if leader and leader in self._unreachable else None

    # Requests.

    def _check(self) -> None:
        at = now()
        for known in (self._settings, self._unreachable):
            for name in [name for name in known if not self._replica.raft.status.is_linked(name)]:
                del known[name]
        self._linked_at = {name: since for name, since in self._linked_at.items() if at - since < _LINK_GRACE_S}
        self._linked_at |= dict.fromkeys((*self._replica.raft.status.connected, *self._replica.raft.observers), at)
        for watch in self._watches:
            if watch.name not in self._linked_at:
                watch.allow(0)

    @asynccontextmanager
    async def _watching(self, name: str, max_s: float) -> AsyncIterator[_Watch]:
        """Raises TimeoutError after `max_s`, or when the gateway is gone."""
        async with asyncio.timeout(max_s) as timeout:
            watch = _Watch(name, timeout)
            self._watches.add(watch)
            try:
                yield watch
            finally:
                watch.is_over = True
                self._watches.discard(watch)

    async def _request(self, name: str, method: str, path: str, **options: Any) -> aiohttp.ClientResponse:
        url = self._replica.addresses.api().get(name)
        if url is None:
            raise PeerAway(name, "it has no API", is_unsent=True)
        target = URL(url + path, encoded=True)
        if (request_id := request_log.CURRENT_ID.get()) is not None:
            options["headers"] = CIMultiDict(options.get("headers") or ())
            options["headers"][request_log.HEADER] = request_id
        return await self._session.request(method, target, server_hostname=name, allow_redirects=False, **options)

    async def ask(
        self, name: str, method: str, path: str, body: bytes | AsyncIterator[bytes] | None = None, *, max_s: float,
        headers: Any = None,
    ) -> Answer:  # fmt: skip
        """Send one request, once. `max_s` limits the wait for the answer, and for each piece of a streamed body, which
        is not begun before the gateway has accepted the request. Raises PeerAway, and errors of `body`."""
        sent = None if body is None or isinstance(body, bytes) else _Sent(body, max_s)
        try:
            async with self._watching(name, max_s) as watch:
                options = {"data": body} if sent is None else {"data": sent.pieces(watch), "expect100": True}
                async with await self._request(name, method, path, headers=headers, **options) as response:
                    return Answer(response.status, response.headers, await whole_body(response, _ANSWER_MAX_BYTES))
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            raise PeerAway(name, cause_of(error), is_unsent=True) from None
        except (aiohttp.ClientError, OSError) as error:  # TimeoutError is one
            if sent is not None and sent.problem is not None:
                raise sent.problem from None
            raise PeerAway(name, cause_of(error), is_unsent=sent is not None and not sent.has_begun) from None

    async def read(self, name: str, path: str, start: int, end: int | None = None) -> AsyncGenerator[bytes]:
        """The bytes of a file at a gateway, from `start` up to `end`. Raises NotFound, PeerAway."""
        last = "" if end is None else end - 1
        headers: Mapping[str, str] = {"Range": f"bytes={start}-{last}"} if start or end else {}
        watching = partial(self._watching, name, self._limits.fetch_idle_max_s)
        try:
            async with watching():
                response = await self._request(name, "GET", path, headers=headers)
            async with response:
                if response.status == NotFound.http_status:
                    raise NotFound("the image's data are gone")
                if response.status != (206 if headers else 200):
                    raise PeerAway(name, f"it answered {response.status}")
                while True:
                    async with watching():
                        piece = await response.content.read(self._limits.data_chunk_bytes)
                    if not piece:
                        return
                    yield piece
        except (aiohttp.ClientError, OSError) as error:
            raise PeerAway(name, cause_of(error)) from None

    async def close(self) -> None:
        await self._session.close()
