"""Operator socket: withdrawals, which stop this zone from serving an image without affecting other zones."""

from typing import Protocol
from uuid import UUID

from aiohttp import web

from zonegw.copies.prefetch import Prefetch
from zonegw.database import withdrawals
from zonegw.database.store import Txn
from zonegw.database.subsystem import Database
from zonegw.errors import BadRequest, Conflict, NotFound
from zonegw.operators.app import json_object, json_response


class OtherGateways(Protocol):
    """Reports which other gateways of a group may still serve an image that an operator has withdrawn."""

    async def find_unaware_of_withdrawals(self) -> list[str]: ...


class WithdrawalHandlers:
    """Handler of /data/withdrawals, with which an operator stops or resumes serving an image in this zone."""

    def __init__(self, db: Database, prefetch: Prefetch, others: OtherGateways | None) -> None:
        self._db = db
        self._prefetch = prefetch
        self._others = others

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/data/withdrawals", self.change)]

    async def change(self, request: web.Request) -> web.Response:
        """Stop or resume serving an image in this zone. The body is {"image": UUID, "withdrawn": true or false}."""
        body = await json_object(request)
        try:
            uuid = str(UUID(str(body.get("image")).strip()))
        except ValueError:
            raise BadRequest(f"{body.get('image')!r:.60} is not a UUID: `openstack image list` shows it") from None
        is_withdrawn = body.get("withdrawn") is not False
        with self._db.store.transaction(reserved=True) as txn:
            if is_withdrawn:
                self._check_withdrawable(txn, uuid)
                withdrawals.add(txn, uuid)
            elif withdrawals.has(txn, uuid):
                withdrawals.remove(txn, uuid)
            else:
                raise NotFound(f"image {uuid} is not withdrawn in this zone")
            txn.after_commit(self._prefetch.scan)
        await self._db.store.durable()
        unaware = await self._others.find_unaware_of_withdrawals() if is_withdrawn and self._others else []
        if unaware:
            raise Conflict(
                f"the withdrawal is stored, but these gateways may still serve the image: {', '.join(unaware)}. "
                "They are unreachable: stop or reconnect them"
            )
        return json_response({"image": uuid, "withdrawn": is_withdrawn})

    def _check_withdrawable(self, txn: Txn, uuid: str) -> None:
        if not self._db.catalogue.is_used(txn, uuid):
            raise NotFound(f"this zone knows no image {uuid}")
