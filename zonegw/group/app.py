"""The internal API between the gateways of a group: forwarded requests, copies of image data, and status.

Only current gateways of the group may use it, as identified by their certificates. A witness may not, and the holder of
a join token can fetch that token's invitation and nothing else.
"""

from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Mapping
from functools import partial

import msgspec
import orjson
from aiohttp import web
from aiohttp.typedefs import Handler

from raftreg.credentials.certificates import subject_of
from raftreg.credentials.invitations import HEADER_CLAIM
from raftreg.listeners import transports
from raftreg.listeners.admission import Admission
from raftreg.listeners.pace import incoming
from raftreg.listeners.request_log import given_id, note
from raftreg.listeners.responses import ResponseSender
from zonegw.api.admission import REVISION
from zonegw.api.data_response import send_data
from zonegw.api.data_transfer import PIECE_BYTES
from zonegw.blobs import keys
from zonegw.blobs.checks import CACHE, Copy
from zonegw.config.limits import Limits
from zonegw.errors import Conflict, DataUnavailable, Forbidden, GatewayError, NotFound, Unavailable
from zonegw.group import tokens
from zonegw.group.control import JOINS_PATH
from zonegw.group.copies import CHECKSUMS_PATH, COPIES_PATH, SIZE_HEADER, ReplicatedStores
from zonegw.group.leader import STEPS_PATH
from zonegw.group.peer_caches import CACHED_PATH, not_cached
from zonegw.group.peers import SETTINGS_PATH, STATUS_PATH, TOO_OLD, Peers
from zonegw.group.replica import Replica
from zonegw.group.roles import Roles
from zonegw.group.routing import misdirected
from zonegw.group.status import GroupStatus
from zonegw.identity.static_tokens import REVOCATIONS_PATH
from zonegw.stores.filesystem import FilesystemStore
from zonegw.stores.interface import CONTAINER_PATTERN

TOKENS_PATH = "/tokens"
_KEY = "{key:[0-9a-f]{32}|" + CONTAINER_PATTERN + "}"
# How many deleted keys are remembered. A copy that a paused process had not written yet may arrive after its delete.
_DELETED_MAX = 4096
# The previous release expects these among the settings. Without them it stops deduplicating and refuses restrictions.
_FEATURES = {"steps": "1", "withdrawals": "1", "restrictions": "1"}


def build_group_app(
    routes: list[web.RouteDef],
    forwarded: Mapping[str, web.Application],
    replica: Replica,
    peers: Peers,
    limits: Limits,
    answers: ResponseSender,
    cursor: Callable[[], str],
) -> web.Application:
    """Build the group's internal API from `routes` and the sub-applications for forwarded requests, keyed by prefix.

    Successful responses carry this gateway's feed position, `cursor()`, which a follower passes on to the client of a
    write.
    """

    @web.middleware
    async def respond(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            _check_caller(request, replica, peers)
            response = await handler(request)
        except GatewayError as error:
            note(request, code=error.code, reason=str(error))
            return web.Response(status=error.http_status, text=str(error))
        response.headers[REVISION] = cursor()
        return response

    admission = Admission("group", answers, reads=(TOKENS_PATH, STEPS_PATH + "/{kind}", COPIES_PATH + "/{store}"))
    app = admission.application(respond, body_max_bytes=limits.json_body_max_bytes)
    app.add_routes(routes)
    for prefix, part in forwarded.items():
        app.add_subapp(prefix, part)
    return app


def _check_caller(request: web.Request, replica: Replica, peers: Peers) -> None:
    subject = subject_of(request.transport.get_extra_info("peercert") if request.transport else None)
    note(request, certificate=subject and f"{subject.role} {subject.name}", request_id=given_id(request))
    if subject is not None and subject.role == "joiner" and request.path == f"{JOINS_PATH}/{subject.name}":
        return
    members = replica.raft.members.effect
    member = None if subject is None or subject.role != "peer" else members.members.get(subject.name)
    if subject is None or member is None or not member.api or member.incarnation != subject.incarnation:
        raise Forbidden("only current gateways of the group may use this API")
    if subject.name in peers.too_old:
        raise Unavailable(TOO_OLD, retry_after_s=1)


class PeerHandlers:
    """The handlers of the group's internal API for status, settings, joins, tokens and copies of image data.

    `invitation(join, claim)` returns the encrypted invitation for a joining peer.
    """

    def __init__(
        self,
        replica: Replica,
        roles: Roles,
        stores: ReplicatedStores,
        limits: Limits,
        *,
        status: GroupStatus,
        invitation: Callable[[str, str | None], bytes],
    ) -> None:
        self._replica = replica
        self._roles = roles
        self._stores = stores
        self._limits = limits
        self._status = status
        self._invitation = invitation
        self._deleted: OrderedDict[str, None] = OrderedDict()
        self._arriving: dict[int, web.Request] = {}

    def routes(self) -> list[web.RouteDef]:
        copy = f"{COPIES_PATH}/{{store}}/{_KEY}"
        return [
            web.get(STATUS_PATH, self.status),
            web.get(SETTINGS_PATH, self.settings),
            web.get(JOINS_PATH + "/{join}", self.join),
            web.post(TOKENS_PATH, self.tokens),
            web.post(REVOCATIONS_PATH, self.confirm_revocation),
            web.post(COPIES_PATH + "/{store}", self.sizes),
            web.get(COPIES_PATH + "/{store}/containers/{digit:[0-9a-f]}", self.containers),
            web.get(CHECKSUMS_PATH + "/{key}/{page:[0-9]{1,9}}", self.checksums),
            web.get(CACHED_PATH + "/{key}", self.read_cached),
            web.get(copy, self.read),
            web.put(copy, self.write),
            web.delete(copy, self.delete),
        ]

    async def status(self, request: web.Request) -> web.Response:
        return web.Response(body=orjson.dumps(self._status.document()))

    async def settings(self, request: web.Request) -> web.Response:
        return web.Response(body=orjson.dumps(self._status.settings() | _FEATURES))

    async def join(self, request: web.Request) -> web.Response:
        return web.Response(body=self._invitation(request.match_info["join"], request.headers.get(HEADER_CLAIM)))

    async def tokens(self, request: web.Request) -> web.Response:
        changes = msgspec.msgpack.decode(await request.read(), type=list[tokens.TokenChange])
        if not self._roles.accepts_write(is_long=False):
            return misdirected(request)
        await self._roles.write(lambda role: tokens.record(role.store, changes))
        return web.Response(status=204)

    async def confirm_revocation(self, request: web.Request) -> web.Response:
        """Respond with the `TokenState` of the static token whose ID is the body, once its revocation is applied."""
        token_id = await request.text()
        await self._replica.caught_up()
        return web.Response(text=self._roles.current.machine.authenticator.state_of_revoked(token_id))

    # Copies.

    def _store(self, request: web.Request) -> FilesystemStore:
        name = request.match_info["store"]
        if name not in self._stores.replicated:
            raise Conflict(
                f"this gateway has no replicated data store {name!r:.80}: all gateways need the same [[stores]]"
            )
        return self._stores.replicated[name]

    async def sizes(self, request: web.Request) -> web.Response:
        wanted = msgspec.json.decode(await request.read(), type=list[str])
        sizes = await self._stores.sizes_here(self._store(request).name, wanted)
        # A caller that has disconnected is no failure: it queries all gateways, and uses the first that has a copy.
        note(request, outcome="read")
        return web.Response(body=orjson.dumps(sizes))

    async def containers(self, request: web.Request) -> web.Response:
        return web.Response(body=orjson.dumps(await self._store(request).containers(request.match_info["digit"])))

    async def checksums(self, request: web.Request) -> web.Response:
        """Respond with a page of a key's block checksums, which is empty if this gateway lacks it."""
        key = request.match_info["key"]
        page = await self._stores.checksums.page(key, int(request.match_info["page"])) if keys.is_valid(key) else b""
        note(request, outcome="read")  # a caller that has disconnected has got the page from another gateway
        return web.Response(body=page)

    async def read(self, request: web.Request) -> web.StreamResponse:
        copy = Copy(self._store(request).name, request.match_info["key"])
        if (data := await self._roles.current.blobs.reader.open_for_group(copy)) is None:
            raise NotFound("this gateway has no usable copy of the requested data")
        return await send_data(request, data, self._limits)

    async def read_cached(self, request: web.Request) -> web.StreamResponse:
        if (
            data := await self._roles.current.blobs.reader.open_for_group(Copy(CACHE, request.match_info["key"]))
        ) is None:
            raise not_cached(request)
        return await send_data(request, data, self._limits)

    async def write(self, request: web.Request) -> web.Response:
        """Store a copy of image data sent by another gateway, and respond with its SHA-512 once it is synced to
        disk.
        """
        store = self._store(request)
        key = request.match_info["key"]
        size = request.headers.get(SIZE_HEADER)
        self._arriving[id(request)] = request
        try:
            stored = await store.write(key, self._receive_copy(request), None if size is None else int(size))
        finally:
            del self._arriving[id(request)]
        if key in self._deleted:
            await store.delete(key)
            raise Conflict("the image data were deleted before this copy was complete")
        await self._stores.checksums.save_written(key, stored)
        return web.Response(status=201, text=stored.sha512)

    async def _receive_copy(self, request: web.Request) -> AsyncIterator[bytes]:
        """Yield the body of an incoming copy, and raise DataUnavailable if it stalls.

        The timeout is generous: the sender may itself be waiting for a slow client, and enforces that client's minimum
        rate.
        """
        idle_s = 2 * (self._limits.upload_idle_max_s + self._limits.fetch_idle_max_s)
        try:
            async for piece in incoming(partial(request.content.read, PIECE_BYTES), idle_s, 1):
                yield piece
        except TimeoutError:
            raise DataUnavailable("the copy from another gateway arrived too slowly, and was discarded") from None

    async def break_off_copies(self, _app: web.Application) -> None:
        """Abort the connections of copies that are still arriving when the listener shuts down.

        The listener reads no more, and the senders must notice that at once to try another gateway.
        """
        for request in self._arriving.values():
            if request.transport is not None and not request.content.is_eof():
                transports.abort(request.transport)

    async def delete(self, request: web.Request) -> web.Response:
        store = self._store(request)
        key = request.match_info["key"]
        self._deleted[key] = None
        if len(self._deleted) > _DELETED_MAX:
            self._deleted.popitem(last=False)
        await store.delete(key)
        return web.Response(status=204)
