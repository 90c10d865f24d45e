"""The operator's commands for a running group: list, add, move and remove peers, and transfer leadership.

A new peer fetches its identity and certificates, the invitation, with a join token, as a peer of the registry does
(`raftreg.offline.joining`). The leader keeps the encrypted invitation in memory for an hour.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import msgspec
from aiohttp import web

from raftreg import errors as engine_errors
from raftreg.credentials import certificates
from raftreg.credentials.invitations import Invitations
from raftreg.offline.joining import Token
from zonegw.errors import BadRequest, Conflict, HasOnlyCopy, NotFound, NotLeader
from zonegw.group.directory import PeerRecord, issue_peer_files
from zonegw.group.repair import Repair
from zonegw.group.replica import Replica, to_gateway_error
from zonegw.group.roles import Roles
from zonegw.group.status import GroupStatus
from zonegw.operators.app import json_object, json_response

JOINS_PATH = "/joins"


class Invitation(msgspec.Struct, frozen=True):
    """The contents of a new peer's `group.directory`: its record, and its certificate and key files by name."""

    record: PeerRecord
    files: dict[str, bytes]


class GroupHandlers:
    """The operator socket's handlers for the group's membership and leadership. All but `list` run at the leader."""

    def __init__(self, replica: Replica, roles: Roles, status: GroupStatus, repair: Repair) -> None:
        self._replica = replica
        self._roles = roles
        self._status = status
        self._repair = repair
        self._invitations = Invitations()

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/group", self.list),
            web.post("/group/peers/{name}", self.add),
            web.patch("/group/peers/{name}", self.move),
            web.delete("/group/peers/{name}", self.remove),
            web.post("/group/transfer", self.transfer),
        ]

    async def list(self, request: web.Request) -> web.Response:
        await self._status.refresh()
        document = self._status.document()
        problems = [text for name, text in document["errors"].items() if name in ("group", "copies")]
        return json_response(document["group"] | {"errors": problems})

    async def add(self, request: web.Request) -> web.Response:
        """Add a peer as a learner, and respond with its join token. It votes once it has caught up.

        Until then, repeating the request issues a new token.
        """
        name = request.match_info["name"]
        (raft, api) = await _addresses(request)
        known = self._replica.raft.members.effect.members.get(name)
        if known is not None and known.votes:
            raise Conflict(
                f"{name} votes already. If its disk was lost, run `zonegw rejoin` there. For another machine of that "
                f"name, run `zonegw peer remove {name}` first"
            )
        with _translating_engine_errors():
            await self._replica.changes.add(name, raft, api)
            incarnation = self._replica.changes.incarnation(name)
        return json_response({"name": name, "token": self._invite(name, incarnation, is_witness=not api)})

    def _invite(self, name: str, incarnation: int, *, is_witness: bool) -> str:
        replica = self._replica
        authority = certificates.load_authority(replica.directory.path)
        files = issue_peer_files(authority, name, incarnation, is_witness=is_witness)
        raft = {peer: member.raft for peer, member in replica.raft.members.effect.members.items()}
        identity = replica.store.identity
        record = msgspec.structs.replace(
            replica.record,
            name=name,
            raft=raft,
            incarnation=incarnation,
            is_witness=is_witness,
            epoch=identity.epoch,
            founders=list(identity.peers),
        )
        token = Token.make(authority, [replica.addresses.api()[replica.name]])
        self._invitations.keep(token.join, token.seal(Invitation(record, files)))
        return str(token)

    def invitation(self, join: str, claim: str | None = None) -> bytes:
        """Return the encrypted invitation for the join ID `join`.

        Raises NotFound if it has expired, and Conflict if another machine has claimed it.
        """
        with _translating_engine_errors():
            sealed = self._invitations.take(join, claim)
        if sealed is None:
            raise NotFound("the invitation has expired, or its gateway was restarted: run `zonegw peer add` again")
        return sealed

    async def move(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        (raft, api) = await _addresses(request)
        known = self._replica.raft.members.effect.members.get(name)
        if known is not None and bool(known.api) != bool(api):
            raise BadRequest(
                f"{name} is a gateway, which needs --api" if known.api else f"{name} is a witness: omit --api"
            )
        if len(self._replica.gateways()) > 1:
            await self._resign_if_affected(name)
        with _translating_engine_errors():
            await self._replica.changes.move(name, raft, api)
        return json_response({"name": name})

    async def remove(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        replica = self._replica
        if replica.gateways() == [name]:
            raise Conflict(f"{name} is the only gateway; add another one first")
        is_forced = (await json_object(request)).get("force") is True
        if name in replica.gateways() and not is_forced:
            await self._check_removable(name)
        await self._resign_if_affected(name)
        with _translating_engine_errors():
            await replica.changes.remove(name)
        return json_response({"name": name})

    async def _resign_if_affected(self, name: str) -> None:
        """Transfer leadership if the peer to move or remove, `name`, is this gateway. Then raise NotLeader, so that the
        new leader carries out the request.
        """
        if name == self._replica.name:
            await self._roles.transfer_leadership()
            raise NotLeader(f"{name} has transferred leadership")

    async def _check_removable(self, name: str) -> None:
        if await self._repair.is_needed(self._roles.current.store, name):
            raise HasOnlyCopy(
                f"{name} may have image data that no other connected gateway has. To keep them, let it run until "
                "`zonegw status` shows no missing copies (group.copies must be 2 or more). Otherwise `raftreg image "
                "lost` will list the images without data"
            )

    async def transfer(self, request: web.Request) -> web.Response:
        to = (await json_object(request)).get("to")
        before = self._replica.name
        return json_response(
            {"from": before, "to": await self._roles.transfer_leadership(None if to is None else str(to))}
        )


async def _addresses(request: web.Request) -> tuple[str, str]:
    """Read a peer's Raft address (HOST:PORT) and API URL from the request body. A witness has an empty URL."""
    body = await json_object(request)
    return str(body.get("raft")), f"https://{body['api']}" if body.get("api") else ""


@contextmanager
def _translating_engine_errors() -> Iterator[None]:
    try:
        yield
    except engine_errors.RegistryError as error:
        raise to_gateway_error(error) from None
