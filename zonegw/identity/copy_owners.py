"""Finds the copies in this zone whose owners can't log in here.

With a Keystone in each zone, a project may have another ID here than in the catalogue, or none. Its users would learn
that only when their own zone is lost, as a 404 for their backups.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Iterable
from itertools import islice

from raftreg.model import recovery_points, server_description
from raftreg.service.problems import Problem
from raftreg.service.workers import Worker
from zonegw.blobs.ledger import trash
from zonegw.database import replicas, schema
from zonegw.database.catalogue import key_of
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Txn, pages, uuid_text
from zonegw.database.subsystem import Database
from zonegw.identity.keystone import Keystone, KeystoneAway
from zonegw.records import Image

logger = logging.getLogger(__name__)

# Counting reads every image with data here, so the pause between two counts is about 200 times as long as a count.
POLL_S = 5.0
_PAUSE_PER_ROW_S = 0.01
_ROWS_AT_ONCE = 128
_PROJECTS_AT_ONCE = 50
_NAMED_MAX = 10
# How long a result is cached for a project that Keystone has, and at least for one that it lacks. On average, at most
# one missing project is checked again per second.
_PRESENT_S = 86_400.0
AGAIN_S = 60.0


class CopyOwners:
    """Checks that the projects whose copies this zone holds exist in this zone's Keystone.

    `doubted` holds the projects that Keystone lacks or has disabled, and those that are neither checked nor in
    `[auth.projects]`. It is None while the first check is pending. `problem` describes them for the status.
    """

    def __init__(self, db: Database, keystone: Keystone | None) -> None:
        config = db.config
        rules = db.config.auth.keystone
        self._store = db.store
        self._catalogue = db.catalogue
        self._keystone = keystone
        self._projects = config.projects
        self._zone = config.zone
        self.is_on = rules is not None and rules.check_owners
        self._copies: Counter[str] = Counter()
        # The projects of copies that were owed or made since the last count began.
        self._noted: set[str] = set()
        self._wake = asyncio.Event()
        # By owner: whether Keystone has its project, and when that was checked.
        self._results: dict[str, tuple[bool, float]] = {}
        self._refusal = ""
        self._retry_at = 0.0
        self._count_at = 0.0
        self.problem = Problem("owners", logger, of_leader=True)
        self.doubted: set[str] | None = None if self.is_on else set()

    def note(self, image: Image) -> None:
        """Schedule a Keystone check of the image's projects, if the image has or will get a copy in this zone."""
        is_here = self._zone in replicas.of(image) or any(
            location["zone"] == self._zone for location in image["locations"]
        )
        if not (self.is_on and is_here):
            return
        for project in self._projects_of(image):
            self._noted.add(project)
            if project not in self._copies:
                self._wake.set()

    def worker(self) -> Worker:
        """Return the worker that periodically counts the copies by project, and looks those projects up in Keystone."""
        return Worker(self._check, POLL_S, self._wake)

    async def _check(self) -> None:
        if time.monotonic() >= self._count_at:
            self._noted.clear()
            self._copies = await self._count()
            self._count_at = time.monotonic() + _PAUSE_PER_ROW_S * self._store.committed().count(schema.OWNERS)
        self._copies.update(dict.fromkeys(self._noted, 0))
        if self.doubted is not None:  # Keystone may take long
            self.doubted = set().union(*self._unconfirmed())
        await self._look_up_projects(self._copies)
        self.doubted = set().union(*self._unconfirmed())
        self.problem.set(self._describe_problem())

    def _projects_of(self, image: Image) -> set[str]:
        """Return the projects that must be able to log in here to use this zone's copy of the image.

        They are the image's owner and, for an administrator's backup, the server's project. There are none for public
        and community images, or for this zone's own images unless a replication rule targets this zone. There are none
        for the backup of a deleted server either: a restore leaves it out, and its project may be deleted too.
        """
        is_own = image["home_zone"] == self._zone and self._zone not in replicas.of(image)
        if is_own or image["visibility"] in ("public", "community"):
            return set()
        of_server, server = recovery_points.series(image)
        if recovery_points.server_of(image) and server_description.time_in(
            recovery_points.deletion_note(image), server
        ):
            return set()
        return {project for project in (image["owner"], of_server) if project is not None}

    async def _count(self) -> Counter[str]:
        """Count this zone's copies by project, including last copies in the trash.

        A project whose copies are all still in the replication backlog is included with 0.
        """
        copies: Counter[str] = Counter()
        # Read the backlog first: a copy that leaves it meanwhile is then found in the table `owners`.
        for rows in pages(self._store.committed, schema.BACKLOG, _ROWS_AT_ONCE):
            for key, _ in rows:
                with skip_bad_record("the owner of a copy"):
                    copies.update(dict.fromkeys(self._projects_with_copy(uuid_text(key[-16:])), 0))
            await asyncio.sleep(0)
        for rows in pages(self._store.committed, schema.OWNERS, _ROWS_AT_ONCE):
            for key, row in rows:
                with skip_bad_record("the owner of a copy"):
                    uuid = self._store.committed().decode(schema.OWNERS, key, row)["uuid"]
                    copies.update(dict.fromkeys(self._projects_with_copy(uuid), 1))
            await asyncio.sleep(0)
        return copies

    def _projects_with_copy(self, uuid: str) -> Iterable[str]:
        """Return the projects for which a copy of the image counts; none if it is neither live nor a last copy."""
        read = self._store.committed()
        image = self._catalogue.get(read, uuid) or _last_copy(read, uuid)
        return () if image is None else self._projects_of(image)

    async def _look_up_projects(self, copies: Counter[str]) -> None:
        now = time.monotonic()
        results = self._results = {owner: result for owner, result in self._results.items() if owner in copies}
        if self._keystone is None or now < self._retry_at:
            return
        lasts_s = {True: _PRESENT_S, False: max(AGAIN_S, sum(not exists for exists, _ in results.values()))}
        fresh = {owner for owner, (exists, checked_at) in results.items() if now < checked_at + lasts_s[exists]}
        due = iter(copies.keys() - fresh)
        try:
            while batch := list(islice(due, _PROJECTS_AT_ONCE)):
                found = await self._keystone.has_projects([self._projects.outward(owner) for owner in batch])
                results |= {owner: (exists, now) for owner, exists in zip(batch, found, strict=True)}
        except KeystoneAway as error:
            self._refusal = str(error)
            self._retry_at = time.monotonic() + AGAIN_S

    def _unconfirmed(self) -> tuple[list[str], list[str]]:
        """Return the projects that Keystone lacks, and the projects that are neither checked nor in `[auth.projects]`.

        Both lists start with the project that has the most copies.
        """
        ranked = sorted(self._copies, key=lambda owner: (-self._copies[owner], owner))
        results = self._results
        absent = [owner for owner in ranked if owner in results and not results[owner][0]]
        return absent, [owner for owner in ranked if owner not in results and not self._projects.has(owner)]

    def _describe_problem(self) -> str | None:
        def named(projects: list[str]) -> str:
            names = ", ".join(f"{owner} ({self._copies[owner]})" for owner in projects[:_NAMED_MAX])
            return names + (f" and {len(projects) - _NAMED_MAX} more" if len(projects) > _NAMED_MAX else "")

        absent, unchecked = self._unconfirmed()
        if absent:
            return (
                f"no user of this zone can use the copies that it holds for the projects {named(absent)}: its Keystone "
                "has no project for them. Map each to a local one in [auth.projects], or create it with the same ID. "
                "A deleted project leaves this list once `zonegw server backup` has found all its servers deleted"
            )
        if unchecked:
            return (
                f"this zone holds copies for the projects {named(unchecked)}, which are not in [auth.projects], and "
                f"can't check whether its Keystone has them: {self._refusal}. If all zones share one Keystone, set "
                "auth.keystone.check_owners = false"
            )
        return None


def _last_copy(read: Txn, uuid: str) -> Image | None:
    trashed = read.row(schema.GRAVES, key_of(uuid))
    return trashed["image"] if trashed is not None and trash.is_last(trashed) else None
