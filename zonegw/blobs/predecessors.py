"""Predecessors: while this zone waits for the data of a new build, the build that last had its name stands in.

Everything here is derived from the catalogue and `database.former_names`, so each gateway of a group gives the same
answer, and a deactivation takes effect with its own commit.
"""

import re
from collections import defaultdict
from typing import NamedTuple

from zonegw.access.identity import Identity
from zonegw.blobs.cache.data_cache import DataCache
from zonegw.blobs.ledger import owners
from zonegw.blobs.stores import OwnStores
from zonegw.database import former_names, listing, replicas
from zonegw.database.former_names import FormerName
from zonegw.database.origin import holds_public
from zonegw.database.quarantine import skipped
from zonegw.database.store import Txn
from zonegw.database.subsystem import Database
from zonegw.records import Image


class Rollout(NamedTuple):
    """A name that has moved. `formers` had it, the latest first, each with its image if that may stand in. `holders`
    have it now; the first is the successor. `predecessor` is the first former whose data are here."""

    formers: list[tuple[FormerName, Image | None]]
    holders: list[Image]
    predecessor: tuple[FormerName, Image] | None
    has_arrived: bool

    @property
    def is_waiting(self) -> bool:
        """Whether a successor's data are missing, or the rename that makes one may be on its way."""
        row, image = self.formers[0]
        is_just_renamed = row["is_recent"] and "deleted" not in row and image and image["name"] != row["name"]
        return not self.has_arrived and bool(self.holders or is_just_renamed)


class StandIn(NamedTuple):
    """`image` is the predecessor as tenants see it, in place of the images with the UUIDs in `replaces`. One that is
    not `is_listed` is deleted, and only found by those who have looked up its UUID a moment ago."""

    image: Image
    replaces: list[str]
    is_listed: bool = True


class Predecessors:
    """Works at any gateway of a group."""

    def __init__(self, db: Database, own: OwnStores, cache: DataCache) -> None:
        self._config, self._store, self._catalogue, self._own, self._cache = (
            db.config,
            db.store,
            db.catalogue,
            own,
            cache,
        )
        self._version: object = None
        self._has_names: tuple[object, bool] = None, True  # at that version of the store; it saves each GET a scan
        self._stand_ins: dict[str, StandIn] = {}

    def prefetches(self, txn: Txn) -> bool:
        """Whether this zone is configured to hold the public images."""
        rules = self._config.cache.prefetch
        return holds_public(self._config, txn) or (rules is not None and "public" in rules.visibility)

    def is_stored(self, txn: Txn, image: Image) -> bool:
        """Whether a store of this zone has the data, as far as the ledger knows."""
        own = self._own
        return any(
            (at["zone"], at["status"]) == (own.zone, "active") and own.has(at["store"])
            and not own.is_absent(at["store"]) and owners.owns(txn, image, at) and not owners.is_damaged(txn, at["key"])
            for at in image["locations"]
        )  # fmt: skip

    def holds(self, txn: Txn, image: Image) -> bool:
        """Whether the image can be downloaded during a partition."""
        return self.is_stored(txn, image) or self._cache.has(image["locations"])

    def rollouts(self, txn: Txn) -> list[Rollout]:
        by_name, found = defaultdict[tuple[str, str], list[FormerName]](list), []
        for row in sorted(former_names.rows(txn), key=lambda row: -row["revision"]):
            by_name[row["owner"], row["name"]].append(row)
        for rows in by_name.values():
            with skipped("a rollout"):
                formers, holders = [(row, self._former(txn, row)) for row in rows], self._holders(txn, rows[0])
                predecessor = next(((row, image) for row, image in formers if image and self.holds(txn, image)), None)
                found.append(Rollout(formers, holders, predecessor, bool(holders) and self.holds(txn, holders[0])))
        return found

    def _holders(self, txn: Txn, row: FormerName) -> list[Image]:
        named = former_names.namesakes(txn, self._catalogue.shared, row["owner"], row["name"])
        return [image for image in named if not image["os_hidden"]]

    def _former(self, txn: Txn, row: FormerName) -> Image | None:
        image, zone = self._catalogue.shared(txn, row["uuid"]), self._own.zone
        if image is None and (image := row.get("deleted")) is not None:
            far = [at for at in image["locations"] if at["zone"] != zone]
            image = image | {"locations": [*self._catalogue.retained(txn, row["uuid"]), *far]}
        is_usable = image and image["owner"] == row["owner"] and listing.is_listed(image, zone)
        return image if image and is_usable and former_names.may_stand_in(image) else None

    def image_deleted(self, txn: Txn, image: Image, *, by_other_zone: bool = False) -> None:
        """Retain the data if a successor has yet to arrive. Some tools delete a build before they create the next."""
        for row in former_names.rows(txn, image["uuid"]) if image["visibility"] in former_names.OPEN else ():
            if holders := self._holders(txn, row):
                is_needed = self.is_expected(holders[0]) and not self.holds(txn, holders[0])
            elif holds_public(self._config, txn):
                is_needed = by_other_zone or image["home_zone"] != self._own.zone or "deleted" in row
            else:
                is_needed = self.prefetches(txn) and self._is_swap(txn, row)
            if is_needed and former_names.may_stand_in(image) and self.holds(txn, image):
                former_names.put(txn, row | {"deleted": image})
            else:
                former_names.remove(txn, row)

    def is_expected(self, successor: Image) -> bool:
        """Whether its data are to come from another zone."""
        is_far = successor["home_zone"] != self._own.zone
        return successor["status"] == "active" or (is_far and successor["status"] in ("queued", "saving"))

    # For readers.

    def version(self) -> object:
        """Stays equal for as long as the committed view and the `stand_ins` do."""
        return self._store.version(), self._cache.version

    def find(self, who: Identity, uuid: str) -> Image | None:
        """Services find a deleted predecessor too: they may ask with their own account for a tenant's choice."""
        read = self._store.committed()
        if (version := self._store.version()) != self._has_names[0]:
            self._has_names = version, former_names.exist(read)
        if not (self._has_names[1] and former_names.rows(read, uuid)):
            return None
        is_for_service = who.is_service and self._catalogue.shared(read, uuid) is None
        stand_in = (self._all() if is_for_service else self.stand_ins(who)).get(uuid)
        return stand_in.image if stand_in else None

    def by_number(self, who: Identity, number: int) -> Image | None:
        return next((entry.image for entry in self.stand_ins(who).values() if entry.image["number"] == number), None)

    def stand_ins(self, who: Identity) -> dict[str, StandIn]:
        """By the predecessor's UUID. Owners and administrators get none: their jobs would import the build again."""
        found = {} if who.is_admin else self._all()
        return {uuid: entry for uuid, entry in found.items() if entry.image["owner"] != who.project}

    def _all(self) -> dict[str, StandIn]:
        if (version := self.version()) != self._version:
            txn = self._store.committed()
            found = filter(None, (self._stand_in(txn, rollout) for rollout in self.rollouts(txn)))
            ranked = sorted(found, key=lambda stand_in: bool(stand_in.replaces))  # an image can have lost two names
            self._version, self._stand_ins = version, {stand_in.image["uuid"]: stand_in for stand_in in ranked}
        return self._stand_ins

    def _stand_in(self, txn: Txn, rollout: Rollout) -> StandIn | None:
        if rollout.predecessor is None:
            return None
        (row, image), holders = rollout.predecessor, rollout.holders
        if not row.get("is_awaited", self.prefetches(txn) or self._own.zone in replicas.of(image)):
            return None
        shown: Image = image | {"name": row["name"], "os_hidden": False, "visibility": "public"}
        shown["os_glance_predecessor_of"] = holders[0]["uuid"] if holders else "unknown"
        if not holders:
            return StandIn(shown, []) if rollout.is_waiting and self._is_swap(txn, row) else None
        if rollout.has_arrived:
            return StandIn(shown, [], is_listed=False) if "deleted" in row else None
        lacking = [holder["uuid"] for holder in holders if not self.holds(txn, holder)]
        return StandIn(shown, lacking) if self.is_expected(holders[0]) else None

    def _is_swap(self, txn: Txn, row: FormerName) -> bool:
        """Whether another zone seems to swap names: a build is called like the vacant name with a suffix."""
        similar = list(former_names.beginning_with(txn, self._catalogue.shared, row["name"]))
        if any(image["name"] == row["name"] and not image["os_hidden"] for image in similar):  # of another owner
            return False
        far = (image for image in similar if image["owner"] == row["owner"] and image["home_zone"] != self._own.zone)
        return any(re.match(re.escape(row["name"]) + r"[\W_]", image["name"] or "") for image in far)
