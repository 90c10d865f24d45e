"""Follows rollouts, in which a new build of a public image (the successor) takes over the name of its predecessor.

The zone's leader decides whether tenants keep getting the predecessor until the successor's data arrive, and releases
the predecessor at the end. Timers run only while the changefeed is current, so none expires during a partition.
"""

import time

from raftreg.model.public_images import UPLOAD_MAX_S
from raftreg.service.workers import Worker
from zonegw.blobs.predecessors import Rollout
from zonegw.blobs.stand_in import Former
from zonegw.blobs.subsystem import Blobs
from zonegw.copies.prefetch import Prefetch
from zonegw.database import former_names
from zonegw.database.subsystem import Database
from zonegw.records import FormerName, Image
from zonegw.sync.uplink import Uplink

POLL_S = 0.5
# The time allowed between the two renames of a swap.
GAP_MAX_S = 60.0
# The time allowed for a successor to be created after the name has become vacant.
VACANCY_MAX_S = 3600.0
_PROBE_S = 30.0
_PROBED_MAX = 3


class Rollouts:
    """Decides, at the zone's leader, how long an earlier build of a public image stands in for a new one."""

    def __init__(self, db: Database, blobs: Blobs, prefetch: Prefetch, link: Uplink) -> None:
        self._store = db.store
        self._feed = db.feed_state
        self._zone = db.config.zone
        self._prefetch = prefetch
        self._link = link
        self._predecessors = blobs.predecessors
        self._client = blobs.machine.link.client
        # Since when a row has been in its present phase; by zone, the last probe and its time.
        self._since: dict[object, float] = {}
        self._probes: dict[str, tuple[bool, float]] = {}

    def worker(self) -> Worker:
        """Return the worker that tracks the names that pass from earlier builds of public images to new builds.

        The record of such a name is removed when the new build has the name and its data are here, or when it expires.
        """
        return Worker(self._follow_all, POLL_S, waits_first=True)

    async def _follow_all(self) -> None:
        missing = [rollout.decision.successor for rollout in self._rollouts() if rollout.decision.replaces]
        awaited = {image["uuid"]: await self._is_awaited(image) for image in missing if image}
        since = self._since if self._link.up and self._feed.is_current else {}
        self._since = {}
        for rollout in self._rollouts():
            successor = rollout.decision.successor
            is_awaited = awaited.get(successor["uuid"]) if successor else None
            for former in rollout.formers:
                row = former.row
                phase = row["uuid"], row["name"], row["revision"], rollout.decision.verdict, former.is_allowed
                self._since[phase] = began = since.get(phase, time.monotonic())
                self._follow(rollout, former, time.monotonic() - began, is_awaited)

    def _rollouts(self) -> list[Rollout]:
        return self._predecessors.rollouts(self._store.read())

    def _is_coming(self, uuid: str) -> bool:
        build = (self._prefetch.builds or {}).get(uuid)
        if build is None or not build.is_base_image:  # it was not scanned since its upload
            return self._predecessors.prefetches(self._store.read())
        lack = self._prefetch.missing_reason(build)
        return lack is None or lack[0] in ("fetching", "unreachable", "failed")

    async def _is_awaited(self, successor: Image) -> bool:
        """Return whether tenants should keep getting the previous build until the data of `successor` arrive.

        The result is False only if prefetch won't fetch those data, and both the registry and a zone that has them are
        reachable.
        """
        if not self._link.up or self._is_coming(successor["uuid"]):
            return True
        zones = [
            location["zone"]
            for location in successor["locations"]
            if location["zone"] and location["status"] == "active"
        ]
        for zone in zones[:_PROBED_MAX]:
            if zone not in self._probes or time.monotonic() > self._probes[zone][1] + _PROBE_S:
                self._probes[zone] = await self._client.reaches(zone), time.monotonic()
            if self._probes[zone][0]:
                return False
        return True

    def _follow(self, rollout: Rollout, former: Former, age_s: float, is_awaited: bool | None) -> None:
        """Update the record of a name that an earlier build has lost, or remove the record if it is no longer needed.

        `age_s` is the time since the record, or the decision whether to serve the earlier build, last changed.
        """
        row = former.row
        image = former.image
        verdict, successor, _ = rollout.decision
        is_overtaken = rollout.predecessor.is_usable and rollout.predecessor.row["revision"] > row["revision"]
        if rollout.has_arrived or is_overtaken:
            is_over = True
        elif not former.is_allowed:
            # The status explains meanwhile why tenants get a build whose data are missing.
            is_over = age_s > (VACANCY_MAX_S if successor else GAP_MAX_S)
        elif not former.is_held:
            is_over = age_s > GAP_MAX_S and not self._prefetch.is_running(row["uuid"])
        else:
            is_over = successor is None and age_s > (UPLOAD_MAX_S if verdict == "uploading" else VACANCY_MAX_S)
        new: FormerName = row | {"is_recent": row["is_recent"] and age_s <= GAP_MAX_S}
        if is_awaited is not None:
            new["is_awaited"] = is_awaited
        if not is_over and new == row:
            return
        with self._store.transaction() as txn:
            if is_over:
                former_names.remove(txn, new)
            else:
                former_names.put(txn, new)
            is_renamed = image is not None and image["name"] != row["name"]
            if is_over and (successor or is_overtaken) and is_renamed:
                former_names.note_superseded(txn, row["uuid"])
            txn.after_commit(self._prefetch.scan)
