"""Operator socket: withdraw an image in this zone only."""

from uuid import UUID

from aiohttp import web

from raftreg.service.public_images import VERDICTS_LEVEL
from zonegw.copies.prefetch import Prefetch
from zonegw.database import former_names, level, withdrawals
from zonegw.database.store import Txn
from zonegw.database.subsystem import Database
from zonegw.errors import BadRequest, Conflict, NotFound
from zonegw.operators.app import json_object, json_response


class WithdrawalHandlers:
    """Handlers of /data/withdrawals."""

    def __init__(self, db: Database, prefetch: Prefetch) -> None:
        self._db = db
        self._prefetch = prefetch

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/data/withdrawals", self.change)]

    async def change(self, request: web.Request) -> web.Response:
        """Begin or end a withdrawal. The body is {"image": UUID, "withdrawn": true or false}."""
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
        return json_response({"image": uuid, "withdrawn": is_withdrawn})

    def _check_withdrawable(self, txn: Txn, uuid: str) -> None:
        if not (self._db.catalogue.is_used(txn, uuid) or former_names.rows(txn, uuid)):
            raise NotFound(f"this zone knows no image {uuid}")
        if self._db.config.group is not None and level.in_force(txn) < VERDICTS_LEVEL:
            raise Conflict(
                f"a group needs feature level {VERDICTS_LEVEL} for this, since an older gateway would still serve the "
                "image: run `raftreg level raise`, or remove the zone's copy with `zonegw data remove`"
            )
