"""What gateways ask their leader about deduplicated data."""

from typing import ClassVar

import msgspec

from zonegw.blobs.dedup.layout import Description
from zonegw.blobs.dedup.parents import entries_of, parents_of
from zonegw.blobs.ledger import arrivals, manifests
from zonegw.blobs.ledger.arrivals import Ticket
from zonegw.blobs.steps import FINISH_PATIENCE_S, Handlers, Step
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Store, Txn
from zonegw.errors import LeaseLost
from zonegw.records import UploadRow


class Plan(msgspec.Struct):
    """The manifests of the `parents` stay as long as the arrival can finish."""

    description: Description
    parents: list[str]


class BeginManifest(Step[Plan | None]):
    """An arrival is about to write packs. None: its data must be stored whole."""

    patience_s: ClassVar[float] = FINISH_PATIENCE_S

    ticket: Ticket
    store: str


class FinishManifest(Step[None]):
    patience_s: ClassVar[float] = FINISH_PATIENCE_S

    ticket: Ticket
    store: str
    size: int
    stored_bytes: int


class NoteSuspects(Step[None]):
    """Packs or manifests with these IDs were found damaged or missing."""

    store: str
    containers: list[bytes]


class ManifestSteps:
    def __init__(self, store: Store, catalogue: Catalogue, zone: str) -> None:
        self._store, self._catalogue, self._zone = store, catalogue, zone

    def handlers(self) -> Handlers:
        return {BeginManifest: self._begin, FinishManifest: self._finish, NoteSuspects: self._note}

    async def _begin(self, step: BeginManifest) -> Plan | None:
        arrival, key = _held(self._store.read(), step.ticket), step.ticket.key
        if arrival.get("is_staged"):  # inspectors and qemu-img need a file
            return None
        description, parents = Description(key, self._zone, step.store, image=arrival["uuid"]), []
        if (image := self._catalogue.get(self._store.read(), arrival["uuid"])) is not None:
            description.name, description.owner = image["name"], image["owner"]
            description.created_us, description.server = image["created_at"], image["properties"].get("instance_uuid")
            parents = parents_of(self._store.read(), self._zone, step.store, image)
        with self._store.transaction() as txn:
            row = manifests.get(txn, key) or manifests.begin(txn, step.store, key, parents, entries_of(description))
            # Another zone may send a key a second time.
            return Plan(description, row.parents) if manifests.is_writing(txn, key, row) else None

    async def _finish(self, step: FinishManifest) -> None:
        with self._store.transaction() as txn:
            _held(txn, step.ticket)
            manifests.written(txn, step.store, step.ticket.key, step.size, step.stored_bytes)
            if not manifests.is_written(txn, step.store, step.ticket.key):
                raise LeaseLost

    async def _note(self, step: NoteSuspects) -> None:
        with self._store.transaction() as txn:
            for container in step.containers:
                manifests.suspect(txn, step.store, container)


def _held(txn: Txn, ticket: Ticket) -> UploadRow:
    row: UploadRow | None = txn.row(arrivals.TABLE, ticket.key.encode())
    if row is None or row.get("holder") != ticket.holder:
        raise LeaseLost
    return row
