"""Keeps the catalogue in step with the list of projects to which an operator has restricted this zone.

The registry filters the changefeed by the list of the moment, and sends nothing about the images that a new list adds
or removes. So this module drops the removed projects' images, and has `Learning` read those of the added projects. The
changefeed goes on between the rounds of that work. If the two lists are not comparable, a bootstrap is needed instead.

The progress of a change is not stored. So after a crash or a change of leader, the gateway begins the change again.
"""

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from raftreg.model.restrictions import RestrictedZone, decided_at, intersection, is_comparable
from raftreg.state.images.zone_lookups import lookups_of_projects
from zonegw.database import learnt_projects, markers, metadefs, restrictions, schema
from zonegw.database.quarantine import REGISTRY, skip_bad_record
from zonegw.database.store import Txn
from zonegw.database.subsystem import Database
from zonegw.records import FeedMessage, Image
from zonegw.sync.bulk_reads import Part
from zonegw.sync.intake import DataLifecycle
from zonegw.sync.registry_images import is_valid
from zonegw.sync.restrictions import restriction_in
from zonegw.sync.uplink import Uplink
from zonegw.sync.zones import Zones

logger = logging.getLogger(__name__)

ROUND_ROWS = 20_000
"""The rows that are searched for removed projects' images before the changefeed resumes. That takes some seconds if all
of them are dropped.
"""

_Drop = Callable[[Txn, int, bytes, int], tuple[list[Image], bytes | None]]


@dataclass(slots=True)
class _ListChange:
    """The remaining work that takes the catalogue from one list of projects to the next."""

    kept: RestrictedZone
    """The rights that both lists give."""
    is_reached: bool
    """Whether the changefeed had reached the operator's decision when this work began. If not, the work only drops
    images, and begins again there: a lagging peer may filter the earlier changes by any earlier list.
    """
    searches: deque[_Drop]
    """The searches for rows to drop. The first continues after the key `after`."""
    unread: deque[Part]
    after: bytes = b""


class OwnRestriction:
    """Applies this zone's list of projects to the uplink's filter and to the catalogue."""

    def __init__(self, db: Database, uplink: Uplink, zones: Zones, data: DataLifecycle) -> None:
        self._db = db
        self._store = db.store
        self._catalogue = db.catalogue
        self._zone = db.config.zone
        self._uplink = uplink
        self._zones = zones
        self._data = data
        self._adopted = restrictions.get(self._store.read(), self._zone)
        self._change: _ListChange | None = None
        self._is_planned = False
        # The fetch of the zone list that will show whether there is a later decision.
        self._awaited_fetch = 0 if self._adopted["projects"] is None else zones.fetches_begun + 1
        uplink.restrict(RestrictedZone.of(self._zone, self._adopted["projects"]))

    # Noticing a new list.

    def has_changed(self) -> bool:
        """Return whether another restriction has arrived since `adopt`."""
        return restrictions.get(self._store.read(), self._zone) != self._adopted

    def check_record(self, txn: Txn, zone: Any) -> None:
        """Count the catalogue as incomplete if a zone's record from the changefeed announces a new list for this zone.

        The record proves nothing, so this lasts only until the leader's list of zones was read. Call this before
        the feed position advances to the record.
        """
        with skip_bad_record("a zone of the changefeed"):
            if zone["zone"] != self._zone:
                return
            announced = restriction_in(zone)
            if decided_at(announced) > decided_at(restrictions.get(txn, self._zone)):
                self._await_list()
            is_new = decided_at(announced) > decided_at(restrictions.of_catalogue(txn))
            if is_new and (position := self._catalogue.position(txn)):
                txn.set_row(schema.BEFORE_NEW_LIST, restrictions.complete_position(txn, position))

    def release_position(self, on_commit: Callable[[], None]) -> None:
        """Let `restrictions.complete_position` follow the changefeed again. Call this only if `is_applied`."""
        if self._store.read().get(schema.BEFORE_NEW_LIST) is not None:
            with self._store.transaction(reserved=True) as txn:
                txn.delete(schema.BEFORE_NEW_LIST)
                txn.after_commit(on_commit)

    def _await_list(self) -> None:
        self._awaited_fetch = self._zones.fetches_begun + 1
        self._db.feed_state.is_current = False
        self._zones.refresh_soon()

    def is_applied(self) -> bool:
        """Return whether the committed catalogue matches the latest list, and no later list is suspected."""
        if self._zones.fetches_done < self._awaited_fetch:
            return False
        committed = self._store.committed()  # a fetch counts as done only when its list is committed
        return restrictions.of_catalogue(committed) == restrictions.get(committed, self._zone)

    def adopt(self) -> None:
        """Make the uplink filter by the last known restriction, and plan the work that the catalogue needs for it.

        Call this while the changefeed is closed.
        """
        if self._is_planned and not self.has_changed() and not self._has_just_reached():
            return
        read = self._store.read()
        self._adopted = restrictions.get(read, self._zone)
        self._uplink.restrict(RestrictedZone.of(self._zone, self._adopted["projects"]))
        self._change = self._plan(read)
        self._is_planned = True

    def _has_just_reached(self) -> bool:
        """Return whether the changefeed has reached the decision for which the present change waits."""
        if self._change is None or self._change.is_reached:
            return False
        return (self._catalogue.position(self._store.read()) or (0, 0)) >= decided_at(self._adopted)

    def _plan(self, txn: Txn) -> _ListChange | None:
        """Return the work for the difference between the catalogue's list and the adopted list.

        Returns None if there is no new list, or if it needs a bootstrap.
        """
        old = restrictions.of_catalogue(txn)
        new = self._adopted
        position = self._catalogue.position(txn)
        if new["projects"] is None or position is None or position[0] != new["epoch"] or not is_comparable(old, new):
            return None
        # A bootstrap also removes quarantined images, which a retry could otherwise bring back.
        if learnt_projects.is_partial(txn) or any(row["source"] == REGISTRY for row in self._db.quarantine.listed(txn)):
            return None
        kept = RestrictedZone(self._zone, frozenset(intersection(old["projects"], new["projects"]) or ()))
        is_reached = position >= decided_at(new)
        searches: deque[_Drop] = deque()
        if new["narrowed"] > old["revision"]:
            allowed = RestrictedZone(self._zone, frozenset(new["projects"]))
            searches += [self._catalogue.drop_unshown, self._catalogue.drop_unshown_acks]
            searches.append(partial(_drop_markers, allowed))
        added = [project for project in new["projects"] if is_reached and project not in kept.projects]
        return _ListChange(kept, is_reached, searches, deque(Part(*lookup) for lookup in lookups_of_projects(added)))

    # A bootstrap.

    def needs_bootstrap(self) -> bool:
        return self._change is None and restrictions.of_catalogue(self._store.read()) != self._adopted

    def begin_bootstrap(self) -> None:
        """Abandon the work on a difference, because all images are read again."""
        self._change = None

    def record_bootstrap(self, txn: Txn) -> None:
        """Record that the catalogue was read completely since `adopt`."""
        if restrictions.of_catalogue(txn) != self._adopted:
            restrictions.set_of_catalogue(txn, self._adopted)
        if self._adopted["projects"] is not None:
            self._await_list()  # the changefeed will not announce a decision from before the bootstrap

    # A difference.

    @property
    def has_work(self) -> bool:
        """Whether the changefeed must be closed for a round of work on a new list."""
        change = self._change
        return change is not None and (change.is_reached or bool(change.searches) or self._has_just_reached())

    @property
    def unread(self) -> deque[Part]:
        """The lookups for the added projects' images that are still to be read. `Learning` removes finished ones."""
        return self._change.unread if self._change else deque()

    def filter(self, message: FeedMessage) -> FeedMessage:
        """Return a changefeed message, or `gone` if it has an added project's image from before the decision.

        The changefeed may omit the deletion of such an image. If it still exists, it is read with its project.
        """
        if self._change is None or message["position"] >= decided_at(self._adopted):
            return message
        fields: dict[str, Any] = dict(message)
        if is_valid(fields.get("image")) and not self._change.kept.may_read(fields["image"]):
            return cast("FeedMessage", {"type": "gone", "uuid": fields.get("uuid"), "position": message["position"]})
        return message

    async def drop_some(self, revision: int) -> None:
        """Search ROUND_ROWS rows for removed projects' images, and drop those. The changefeed is at `revision`."""
        change = self._change
        rows = self._db.config.limits.list_chunk_rows
        for _ in range(0, ROUND_ROWS, rows):
            if change is None or not change.searches:
                return
            with self._store.transaction(reserved=True) as txn:
                dropped, after = change.searches[0](txn, revision, change.after, rows)
                for image in dropped:
                    self._data.image_missing(txn, image)
            await self._store.durable()
            change.after = after or b""
            if after is None:
                change.searches.popleft()

    async def finish(self) -> None:
        """Complete a change of the list if all of its images were dropped and read."""
        change = self._change
        if change is None or not change.is_reached or change.searches or change.unread:
            return
        namespaces = await self._uplink.metadefs()  # private namespaces follow the list too
        with self._store.transaction(reserved=True) as txn:
            metadefs.replace_all(txn, namespaces)
            restrictions.set_of_catalogue(txn, self._adopted)
        await self._store.durable()
        self._change = None
        self._data.resynced(in_new_epoch=False)
        logger.info("the catalogue matches this zone's new list of projects")


def _drop_markers(
    allowed: RestrictedZone, txn: Txn, _revision: int, after: bytes, rows: int
) -> tuple[list[Image], bytes | None]:
    """Delete the pagination markers of forbidden images among the next `rows`, as a search that reports no image."""
    return [], markers.forget_others(txn, allowed.may_read, after, rows)
