"""Wires up the components for image data: those that last as long as the process, and those that use the zone's
database.
"""

from collections.abc import Callable
from typing import Annotated, Protocol

from raftreg.model.api_schema import Count
from raftreg.service.capacity.forecast import FreeSpaceForecast
from raftreg.service.figures import Figure
from raftreg.service.problems import Problem
from raftreg.service.workers import Workers
from zonegw.blobs import addresses, evidence, last_copies, other_users, places, unseen
from zonegw.blobs.audit import Audit
from zonegw.blobs.cache.cached_images import CachedImages
from zonegw.blobs.cache.data_cache import DataCache
from zonegw.blobs.cache.fetch import Receiver, Siblings
from zonegw.blobs.cache.other_copies import OtherCopies
from zonegw.blobs.checks import Checks, Findings
from zonegw.blobs.collector import Collector
from zonegw.blobs.dedup.steps import ManifestSteps
from zonegw.blobs.dedup.upkeep import DedupStatus, Upkeep
from zonegw.blobs.deletions import Deletions
from zonegw.blobs.ingest import Ingest, RunningTransfers
from zonegw.blobs.last_copies import LastCopies
from zonegw.blobs.leases import Jobs, Leases
from zonegw.blobs.ledger import Ledger
from zonegw.blobs.mounts import Mounts
from zonegw.blobs.predecessors import Predecessors
from zonegw.blobs.reader import Reader
from zonegw.blobs.remote.bandwidth import Bandwidth
from zonegw.blobs.remote.client import InterzoneClient
from zonegw.blobs.remote.link import Link
from zonegw.blobs.scrub import Scrub, ScrubStatus
from zonegw.blobs.scrub_report import Throughput, ThroughputStatus, Verified
from zonegw.blobs.steps import SendStep, Steps
from zonegw.blobs.stores import OwnStores
from zonegw.blobs.unconfirmed_deletes import UnconfirmedDeletes
from zonegw.blobs.uncopied_backups import UncopiedBackups
from zonegw.config.gateway import Config
from zonegw.database import schema
from zonegw.database.catalogue import Catalogue
from zonegw.database.quarantine import Quarantine
from zonegw.database.store import Store, Txn, free_bytes
from zonegw.database.subsystem import Database
from zonegw.records import Image
from zonegw.subsystem import Subsystem


class BlobsLink(
    last_copies.RetainedCopiesLink, other_users.ImageLookupLink, places.PlacesLink, unseen.UnseenImagesLink, Protocol
):
    """All methods of the registry link that the image data subsystem uses."""


class MachineBlobs:
    """The image data components that last as long as the process, such as stores, data cache and inter-zone link.

    `store` is the machine's own database; `rows()` reads the zone's database.
    """

    def __init__(
        self,
        config: Config,
        store: Store,
        rows: Callable[[], Txn],
        own: OwnStores,
        client: InterzoneClient,
        siblings: Siblings | None,
        name: str,
        now_us: Callable[[], int],
    ) -> None:
        limits = config.limits
        catalogue = Catalogue(now_us=now_us)
        self.store = store
        self.own_stores = own
        own.follow(rows)
        addresses.record(store, config)
        self.mounts = Mounts(store, own.files(), limits)
        self.link = Link(client, own.shared, Bandwidth(config.cache.bandwidth_max_bytes_per_s), limits)
        self.transfers = RunningTransfers(name, own, client, limits)
        self.findings = Findings(config.scrub.bytes_per_s)

        def find(uuid: str) -> Image | None:
            return catalogue.get(rows(), uuid)

        self.cached = CachedImages(store, find, Quarantine(store, limits, now_us), now_us)
        receiver = Receiver(self.link, own, self.cached.find, siblings)
        self.other_copies = OtherCopies(self.cached, config.zone, client.reaches, limits.zone_away_keep_s)
        self.cache = DataCache(config.data_dir / "cache", receiver, self.cached, self.other_copies, limits)
        for files in own.files():
            files.on_low_disk(self.cache.evict_for_upload)

    async def close(self) -> None:
        await self.cache.close()
        await self.link.client.close()
        await self.own_stores.close()


class BlobsStatus(ScrubStatus, ThroughputStatus, DedupStatus):
    """The figures of the image data and their storage."""

    data_used_bytes: Annotated[
        Count,
        Figure("The bytes of image data in the gateway's filesystem data stores. Ceph, Swift and S3 are not counted."),
    ]
    full_first: Annotated[str | None, Figure("The disk or limit that will be full first; null without a forecast.")]
    full_in_s: Annotated[
        int | None,
        Figure(
            "Seconds until `full_first` is full, at the growth rate of the last day; unknown without a forecast.",
            metric="full_in_seconds",
        ),
    ]
    cache_used_bytes: Annotated[
        Count, Figure("The bytes of other zones' image data in this gateway's cache.", metric="cache_used_bytes")
    ]
    cache_pinned_bytes: Annotated[
        Count,
        Figure(
            "The total size of the images pinned in the cache, in bytes, including those that are not fetched yet.",
            metric="cache_pinned_bytes",
        ),
    ]
    staged_images: Annotated[
        Count, Figure("The number of images whose staged data wait for their import.", metric="staged_images")
    ]
    deposits: Annotated[
        Count, Figure("The number of uploads from other zones that no image owns yet.", metric="deposits")
    ]
    far_garbage: Annotated[
        Count,
        Figure(
            "The number of unused objects that this zone has uploaded to other zones, and has yet to delete there.",
            metric="far_garbage",
        ),
    ]
    unseen_images: Annotated[
        Count,
        Figure(
            "The number of images with data in this zone that the registry no longer lists, and that are not known "
            "to be deleted.",
            metric="unseen_images",
        ),
    ]
    deletions_to_confirm: Annotated[
        Count,
        Figure(
            "The number of deleted images for which the zone has yet to confirm to the registry that it removed the "
            "data.",
            metric="deletions_to_confirm",
        ),
    ]
    deleted_images_kept: Annotated[
        Count,
        Figure("The number of deleted images whose data are retained in the trash.", metric="deleted_images_kept"),
    ]
    deleted_data_held_bytes: Annotated[
        Count,
        Figure(
            "The bytes of deleted images that a partitioned zone retains until it reaches the registry.",
            metric="deleted_data_held_bytes",
            of_leader=True,
        ),
    ]
    data_removals_refused: Annotated[
        Count,
        Figure(
            "The number of objects that garbage collection has failed to delete.",
            metric="data_removals_refused",
            of_leader=True,
        ),
    ]
    space_kept: Annotated[
        dict[str, str],
        Figure(
            "For each data store in which deleted data still take space: why, and what to do.",
            metric="space_kept",
            label="store",
        ),
    ]
    unregistered_images: Annotated[
        Count,
        Figure(
            "The number of images that the zone holds and that a restored registry lacks.",
            metric="unregistered_images",
            of_leader=True,
        ),
    ]


class Blobs(Subsystem):
    """The gateway's subsystem for image data: ledger, ingest, reads, scrub, trash and garbage collection.

    `ask` sends steps to the leader; if it is None, this gateway executes them itself. Later subsystems add their step
    handlers to `steps`.
    """

    def __init__(
        self, db: Database, machine: MachineBlobs, registry: BlobsLink, jobs: Jobs, ask: SendStep | None
    ) -> None:
        config = db.config
        store = db.store
        catalogue = db.catalogue
        own = machine.own_stores
        zone = config.zone
        limits = config.limits
        client = machine.link.client
        self._db = db
        self.machine = machine
        self.own_stores = own
        self.cache = machine.cache
        self.other_copies = machine.other_copies
        store.on_low_space(self.cache.evict_for_space)
        self.steps = Steps(store, zone)
        ask = ask or self.steps.take
        self.ledger = ledger = Ledger(db)
        self.leases = Leases(store, ledger.arrivals, jobs, machine.transfers.name)
        self.checks = Checks(store, catalogue, own, self.cache, machine.findings, ask)
        self.reader = Reader(store, own, self.cache, self.checks)
        self.scrub = Scrub(db, machine.store, own, machine.mounts, self.checks, ask)
        self.verified = Verified(db, own, self.scrub, ask)
        self.scrub_throughput = Throughput(db, own, self.scrub, self.cache)
        self.ingest = Ingest(machine.transfers, ask, lambda: self.leases.holders(store.committed()), self.scrub.trust)
        self.predecessors = Predecessors(db, own, self.cache)
        self.deletions = Deletions(db, ledger, own, registry)
        self.upkeep = Upkeep(db, own, machine.findings, ask, lambda: len(client.endpoints(zone)) > 1, self.deletions)
        self.last_copies = LastCopies(db, ledger.trash, self.deletions, registry, client.reaches)
        self.unseen = unseen.Unseen(db, ledger.unregistered, self.deletions, self.last_copies, own, registry)
        evidence.on_evidence_change(db, own, registry, self.last_copies.wake)
        self.places = places.Places(config, store, own, registry)
        self.other_users = users = other_users.OtherUsers(db, self.places, registry)
        self.collector = Collector(db, ledger.garbage, own, client, registry, self.deletions, self.places, users)
        self.unconfirmed = UnconfirmedDeletes(db, ledger, self.deletions, own, registry, ask)
        self.uncopied = UncopiedBackups(db, ledger, self.deletions, own, registry)
        self.orphans = Audit(
            store, catalogue, own.listing(), ledger.garbage, limits, self.places, self.last_copies.is_complete
        )
        self.forecast = FreeSpaceForecast(self.free_space)
        manifest_steps = ManifestSteps(store, catalogue, zone, own.pack_stores)
        self.steps.add(self.leases, self.checks, self.scrub, self.verified, self.unconfirmed, manifest_steps)

    def workers(self) -> Workers:
        mounts = self.machine.mounts
        everywhere = {
            **self.own_stores.workers(),
            "cache sources": self.cache.worker(),
            "lease": self.ingest.worker(),
            "absent stores": mounts.absence_worker(),
            **self.upkeep.workers(),
            **self.scrub.workers(),
            "forecast": self.forecast.worker(),
            "room": self.unconfirmed.space_worker(),
            "scrub times": self.verified.worker(),
            "scrub size": self.scrub_throughput.worker(),
        }
        writers = {
            **self.collector.workers(),
            **self.leases.workers(),
            "search for held data": self.unconfirmed.worker(),
            "deletions": self.deletions.worker(),
            **self.last_copies.workers(),
            "places": self.places.worker(),
            "unseen images": self.unseen.worker(),
        }
        return everywhere | (self._db.at_leader(writers) or {"mounts": mounts.worker()})

    def document(self) -> BlobsStatus:
        read = self._db.store.committed()
        full = self.forecast.full()
        return {
            **self.scrub.document(),
            **self.scrub_throughput.document(),
            **self.upkeep.document(),
            "data_used_bytes": sum(files.used_bytes for files in self.own_stores.files()),
            "full_first": full.first,
            "full_in_s": full.in_s,
            "cache_used_bytes": self.cache.used_bytes,
            "cache_pinned_bytes": self.cache.pinned_bytes,
            "staged_images": read.count(schema.STAGED),
            "deposits": read.count(schema.DEPOSITS),
            "far_garbage": read.count(schema.FAR_GARBAGE),
            "unseen_images": read.count(schema.UNSEEN),
            "deletions_to_confirm": read.count(schema.CONFIRMATIONS),
            "deleted_images_kept": read.count(schema.GRAVES),
            "deleted_data_held_bytes": self.unconfirmed.size,
            "data_removals_refused": self.collector.refused,
            "space_kept": dict(self.own_stores.checks.space_kept),
            "unregistered_images": self.unseen.lost_by_registry().total(),
        }

    def free_space(self) -> dict[str, int]:
        """Return the bytes that remain until writes are refused, for each disk and size limit of the database and the
        file stores.

        Cached data that can be evicted count as free space.
        """
        store = self._db.store
        limits = self._db.config.limits
        device = store.directory.stat().st_dev
        evictable = max(0, self.cache.used_bytes - self.cache.pinned_bytes)
        free = {
            "limits.store_soft_limit_bytes": limits.store_soft_limit_bytes - store.used_bytes(),
            "disk": free_bytes(store.directory) + evictable - limits.disk_reserve_bytes,
        }
        for files in self.own_stores.files():
            free[f"max_bytes of store {files.name}"] = files.max_bytes - files.used_bytes
            if files.device != device:
                free[f"disk of store {files.name}"] = files.free_bytes - limits.disk_reserve_bytes
        return free

    def problems(self) -> list[Problem]:
        own = self.own_stores
        of_gateway = (own, self.upkeep, self.scrub, self.scrub_throughput)
        of_leader = (self.collector, self.unconfirmed, self.places, self.unseen)
        return [*(part.problem for part in (*of_gateway, *of_leader)), *own.checks.problems.values()]
