"""Serves the previous build of a public image under its old name while this zone waits for the new build's data.

The previous build is the *predecessor*, and it *stands in* for its successor. This module collects the facts, and
`zonegw.blobs.stand_in` decides. Apart from this gateway's data cache and mounts, the facts come from the zone's
database. So the gateways of a group normally agree, and a deactivation or delete takes effect with its own commit.
"""

from collections import defaultdict
from typing import NamedTuple

from raftreg.model.public_images import architecture
from zonegw.access.identity import Identity
from zonegw.blobs.cache.data_cache import DataCache
from zonegw.blobs.ledger import owners
from zonegw.blobs.stand_in import Decision, Former, Rival, decide, predecessor
from zonegw.blobs.stores import OwnStores
from zonegw.database import former_names, listing, replicas, withdrawals
from zonegw.database.origin import holds_public
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Txn
from zonegw.database.subsystem import Database
from zonegw.records import FormerName, Image

# With these verdicts, the predecessor's data must stay.
_NEEDED = ("stands_in", "on_demand", "swap", "uploading")


class Rollout(NamedTuple):
    """The state of the replacement of a public image by a new build with the same name, owner and architecture.

    `formers` are the builds that had the name, latest first. `decision` states whether one of them, the `predecessor`,
    is served in place of the new build. `has_arrived` means that the new build has the name, and its data are here.
    """

    formers: list[Former]
    predecessor: Former
    decision: Decision
    has_arrived: bool

    @property
    def needs_predecessor(self) -> bool:
        """Whether the previous build's data must stay, because it is served in place of the new one, or soon may be."""
        return self.decision.verdict in _NEEDED


class StandIn(NamedTuple):
    """The previous build of a public image, as tenants see it while this zone waits for the new build's data.

    `image` has the build's former name again. `replaces` has the UUIDs of the new builds that tenants' lists omit
    meanwhile.
    """

    image: Image
    replaces: tuple[str, ...]


class Predecessors:
    """Determines which previous builds of public images are served in place of new builds whose data are not here yet.

    It works at any gateway of a group.
    """

    def __init__(self, db: Database, own: OwnStores, cache: DataCache) -> None:
        self._config = db.config
        self._store = db.store
        self._catalogue = db.catalogue
        self._own = own
        self._cache = cache
        self._version: object = None
        # Whether any former names exist, cached by database version to save each GET a scan.
        self._has_names: tuple[object, bool] = None, True
        self._stand_ins: dict[str, StandIn] = {}

    def prefetches(self, txn: Txn) -> bool:
        """Return whether this zone is configured to hold the data of public images."""
        rules = self._config.cache.prefetch
        return holds_public(self._config, txn) or (rules is not None and "public" in rules.visibility)

    def is_stored(self, txn: Txn, image: Image) -> bool:
        """Return whether a store of this zone has the image's data intact, as far as the ledger knows."""
        own = self._own
        return any(
            (location["zone"], location["status"]) == (own.zone, "active")
            and own.has(location["store"])
            and not own.is_absent(location["store"])
            and owners.owns(txn, image, location)
            and not owners.is_damaged(txn, location["key"])
            for location in image["locations"]
        )

    def holds(self, txn: Txn, image: Image) -> bool:
        """Return whether the image's data are in this zone's stores or this cache, and so usable during a partition."""
        return self.is_stored(txn, image) or self._cache.has(image["locations"])

    def rollouts(self, txn: Txn) -> list[Rollout]:
        """Decide for each recently replaced build of a public image whether it is served in place of its successor."""
        groups = defaultdict[object, list[Former]](list)
        for row in sorted(former_names.rows(txn), key=lambda row: -row["revision"]):
            with skip_bad_record("a former name"):
                image = self._last_state(txn, row)
                groups[row["owner"], row["name"], image and architecture(image)].append(self._former(txn, row, image))
        rollouts = []
        for formers in groups.values():
            with skip_bad_record("a rollout"):
                rollouts.append(self._rollout(txn, formers))
        return rollouts

    def _rollout(self, txn: Txn, formers: list[Former]) -> Rollout:
        row = formers[0].row
        decision = decide(formers, self._rivals(txn, row["name"], with_suffix=False), self._own.zone)
        # A name can have hundreds of dated builds, so they are read only if a swap is possible.
        if decision.verdict == "no_successor" and row["is_recent"]:
            decision = decide(formers, self._rivals(txn, row["name"], with_suffix=True), self._own.zone)
        successor = decision.successor
        has_arrived = successor is not None and successor["name"] == row["name"] and self.holds(txn, successor)
        return Rollout(formers, predecessor(formers), decision, has_arrived)

    def _last_state(self, txn: Txn, row: FormerName) -> Image | None:
        """Return a previous build's image, or None unless the registry has it, as far as this zone knows."""
        image = self._catalogue.get_cached(txn, row["uuid"])
        return None if image is None or "unregistered" in image else image

    def _former(self, txn: Txn, row: FormerName, image: Image | None) -> Former:
        if image is None:
            return Former(row, None, is_allowed=False, is_held=False, is_awaited=False)
        zone = self._own.zone
        is_offered = image["owner"] == row["owner"] and listing.is_listed(image, zone)
        return Former(
            row,
            image,
            is_allowed=is_offered and former_names.may_stand_in(withdrawals.applied(txn, image)),
            is_held=self.holds(txn, image),
            is_awaited=row.get("is_awaited", self.prefetches(txn) or zone in replicas.of(image)),
        )

    def _rivals(self, txn: Txn, name: str, *, with_suffix: bool) -> list[Rival]:
        images = list(former_names.namesakes(txn, self._catalogue.get_cached, name))
        if with_suffix:
            images += former_names.with_suffix(txn, self._catalogue.get_cached, name)
        listed = (withdrawals.applied(txn, image) for image in images if not image["os_hidden"])
        return [Rival(image, self.holds(txn, image)) for image in listed]

    # For readers.

    def version(self) -> object:
        """Return a cache key that changes whenever the committed database or the result of `stand_ins` may have
        changed.
        """
        return self._store.version(), self._cache.version

    def find(self, who: Identity, uuid: str) -> Image | None:
        """Return the previous build `uuid` under its old name, if the caller sees it in place of a new build; else
        None.
        """
        read = self._store.committed()
        version = self._store.version()
        if version != self._has_names[0]:
            self._has_names = version, former_names.exist(read)
        if not (self._has_names[1] and former_names.rows(read, uuid)):
            return None
        stand_in = self.stand_ins(who).get(uuid)
        return stand_in.image if stand_in else None

    def stand_ins(self, who: Identity) -> dict[str, StandIn]:
        """Return, by UUID, the previous builds that the caller sees in place of new builds.

        Administrators and a build's owner see the real catalogue, or their jobs would import the new build again.
        """
        stand_ins = {} if who.is_admin else self._all()
        return {uuid: entry for uuid, entry in stand_ins.items() if entry.image["owner"] != who.project}

    def _all(self) -> dict[str, StandIn]:
        version = self.version()
        if version != self._version:
            txn = self._store.committed()
            stand_ins = filter(None, map(_stand_in, self.rollouts(txn)))
            ranked = sorted(stand_ins, key=lambda stand_in: bool(stand_in.replaces))  # an image can have lost two names
            self._stand_ins = {stand_in.image["uuid"]: stand_in for stand_in in ranked}
            self._version = version
        return self._stand_ins


def _stand_in(rollout: Rollout) -> StandIn | None:
    """Return the previous build under its former name, if tenants see it in place of the new build; otherwise None."""
    former = rollout.predecessor
    verdict, successor, replaces = rollout.decision
    if former.image is None or successor is None or verdict not in ("stands_in", "swap"):
        return None
    shown: Image = former.image | {"name": former.row["name"], "os_hidden": False, "visibility": "public"}
    shown["os_glance_predecessor_of"] = "unknown" if verdict == "swap" else successor["uuid"]
    return StandIn(shown, replaces)
