"""The steps that gateways send to their leader for deduplicated data, and the leader's handlers for them."""

from collections.abc import Mapping
from typing import ClassVar

import msgspec

from raftreg.model import server_disks
from zonegw.blobs.dedup.layout import Description
from zonegw.blobs.dedup.pack_store import PackStore
from zonegw.blobs.dedup.parents import entries_of, family_of, index_build, may_build_on, parents_of
from zonegw.blobs.ledger import manifests, series
from zonegw.blobs.ledger.arrivals import Ticket
from zonegw.blobs.steps import FINISH_TIMEOUT_S, Handlers, SendStep, Step
from zonegw.database import schema
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Store, Txn
from zonegw.errors import GatewayError, LeaseLost
from zonegw.records import UploadRow


class Plan(msgspec.Struct):
    """The leader's instructions for a deduplicated upload: its manifest's metadata, and whose chunks it may reuse.

    The manifests with the keys `parents` are kept as long as the upload can finish.
    """

    description: Description
    parents: list[str]
    # Whether the arrival may write checkpoints: it is a copy that this zone has chosen to make.
    resumes: bool = False


class BeginManifest(Step[Plan | None]):
    """A step that registers a deduplicated upload before its first pack is written.

    The result is None if the data must be stored as one object instead.
    """

    patience_s: ClassVar[float] = FINISH_TIMEOUT_S

    ticket: Ticket
    store: str


class AddParent(Step[bool]):
    """A step by which a running upload asks to reuse the chunks of the stored image `uuid`, under `key`.

    The result is True if it may.
    """

    ticket: Ticket
    store: str
    uuid: str
    key: str


async def add_parent(ask: SendStep, ticket: Ticket, store: str, uuid: str, key: str) -> bool:
    """Ask the leader to let a running upload reuse the chunks of another image, and return whether it may.

    Returns False if there is no leader; the upload then continues without that image.
    """
    try:
        return await ask(AddParent(ticket, store, uuid, key))
    except GatewayError:
        return False


class FinishManifest(Step[None]):
    """A step that records that an upload's manifest is durable.

    `uploads` are the keys of the uploads whose packs it uses. If None, garbage collection reads them from the manifest.
    """

    patience_s: ClassVar[float] = FINISH_TIMEOUT_S

    ticket: Ticket
    store: str
    size: int
    stored_bytes: int
    samples: bytes = b""
    uploads: list[bytes] | None = None
    verified_us: int = 0
    is_listed: bool = False


class NoteCheckpoint(Step[None]):
    """A step that records a checkpoint of an unfinished copy: a manifest, under `key`, of the data stored so far."""

    ticket: Ticket
    store: str
    key: str
    uploads: list[bytes]
    verified_us: int


class IsAccounted(Step[bool]):
    """A step that asks whether the leader has verified that its database knows all packs and manifests of `store`."""

    store: str


class NoteSuspects(Step[None]):
    """A step that reports the IDs of corrupt or missing packs and manifests to the leader."""

    store: str
    containers: list[bytes]


class ManifestSteps:
    def __init__(self, store: Store, catalogue: Catalogue, zone: str, pack_stores: Mapping[str, PackStore]) -> None:
        self._store = store
        self._catalogue = catalogue
        self._zone = zone
        self._pack_stores = pack_stores

    def handlers(self) -> Handlers:
        return {
            BeginManifest: self._begin,
            AddParent: self._add_parent,
            FinishManifest: self._finish,
            NoteCheckpoint: self._checkpoint,
            IsAccounted: self._is_accounted,
            NoteSuspects: self._note,
        }

    async def _begin(self, step: BeginManifest) -> Plan | None:
        arrival = _held(self._store.read(), step.ticket)
        key = step.ticket.key
        if arrival.get("is_staged"):  # inspectors and qemu-img need a file
            return None
        description = Description(key, self._zone, step.store, image=arrival["uuid"])
        parents = []
        if (image := self._catalogue.get(self._store.read(), arrival["uuid"])) is not None:
            description.name = image["name"]
            description.owner = image["owner"]
            description.created_us = image["created_at"]
            description.server = server_disks.lineage(image["properties"])
            parents = parents_of(self._store.read(), self._zone, step.store, image)
        with self._store.transaction() as txn:
            entries = entries_of(description)
            family = family_of(description)
            row = manifests.get(txn, key) or manifests.begin(txn, step.store, key, parents, entries, family)
            if not manifests.is_writing(txn, key, row):  # another zone may send a key a second time
                return None
        return Plan(description, row.parents, bool(arrival.get("is_copy")))

    async def _add_parent(self, step: AddParent) -> bool:
        with self._store.transaction() as txn:
            image = self._catalogue.get(txn, _held(txn, step.ticket)["uuid"])
            if image is None or not may_build_on(txn, self._zone, step.store, image["owner"], step.uuid, step.key):
                return False
            return manifests.add_parent(txn, step.ticket.key, step.key)

    async def _finish(self, step: FinishManifest) -> None:
        with self._store.transaction() as txn:
            arrival = _held(txn, step.ticket)
            manifests.note_written(txn, step.store, step.ticket.key, step.size, step.stored_bytes)
            if not manifests.is_written(txn, step.store, step.ticket.key):
                raise LeaseLost
            key = step.ticket.key
            image = self._catalogue.get(txn, arrival["uuid"])
            row = manifests.get(txn, key)
            assert row is not None
            index_build(txn, step.store, key, step.samples)
            if step.samples and image is not None and image["properties"].get("instance_uuid"):
                series.put_samples(txn, series.name(step.store, image["owner"], None), row.entries, step.samples)
            manifests.change(txn, key, verified_us=step.verified_us, is_listed=step.is_listed)
            if row.family and step.uploads is not None:
                manifests.index(txn, key, row.family, step.uploads)
            manifests.set_checkpoint(txn, step.store, arrival["uuid"], None)

    async def _checkpoint(self, step: NoteCheckpoint) -> None:
        with self._store.transaction() as txn:
            uuid = _held(txn, step.ticket)["uuid"]
            row = manifests.get(txn, step.ticket.key)
            manifests.note_written(txn, step.store, step.key, 0, 0)
            if manifests.is_written(txn, step.store, step.key):  # unless a full pass has taken it for a remnant
                manifests.change(txn, step.key, verified_us=step.verified_us)
                if row is not None and row.family:
                    manifests.index(txn, step.key, row.family, step.uploads)
                manifests.set_checkpoint(
                    txn, step.store, uuid, manifests.Checkpoint(step.key, self._catalogue.now_us())
                )

    async def _is_accounted(self, step: IsAccounted) -> bool:
        return step.store in self._pack_stores and self._pack_stores[step.store].is_accounted

    async def _note(self, step: NoteSuspects) -> None:
        with self._store.transaction() as txn:
            for container in step.containers:
                manifests.DAMAGED.add(txn, step.store, container)


def _held(txn: Txn, ticket: Ticket) -> UploadRow:
    row = txn.row(schema.UPLOADS, ticket.key.encode())
    if row is None or row.get("holder") != ticket.holder:
        raise LeaseLost
    return row
