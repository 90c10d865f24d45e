"""Finds the copies in this zone whose owners can't log in here.

With a Keystone in each zone, a project may have another ID here than in the catalogue, or none. Its users would learn
that only when their own zone is lost, as a 404 for their backups.
"""

import asyncio
import logging
import time
from collections import Counter
from itertools import islice

from zonegw.access.project_map import ProjectMap
from zonegw.blobs.ledger import owners
from zonegw.database import replicas
from zonegw.database.catalogue import Catalogue
from zonegw.database.quarantine import skipped
from zonegw.database.store import Store
from zonegw.identity.keystone import Keystone, KeystoneAway

logger = logging.getLogger(__name__)

# Counting reads every image with data here, so it rests about 200 times as long as that takes.
LOOK_S, _REST_PER_ROW_S = 5.0, 0.01
_ROWS_AT_ONCE, _PROJECTS_AT_ONCE, _NAMED_MAX = 128, 50, 10
# Keystone is asked again about a project that it has; and about others, at most one a second.
_PRESENT_S, AGAIN_S = 86_400.0, 60.0


class CopyOwners:
    """`problem` names the owners that this zone's Keystone lacks, or about which it can't be asked."""

    def __init__(
        self, store: Store, catalogue: Catalogue, keystone: Keystone | None, projects: ProjectMap, zone: str
    ) -> None:
        self._store, self._catalogue, self._keystone = store, catalogue, keystone
        self._projects, self._zone = projects, zone
        # By owner: whether Keystone has its project, and when it said so.
        self._answers: dict[str, tuple[bool, float]] = {}
        self._refusal, self._retry_at = "", 0.0
        self.problem: str | None = None

    async def run(self) -> None:
        """Never returns."""
        while True:
            copies = await self._count()
            await self._ask(copies)
            if (problem := self._described(copies)) not in (None, self.problem):
                logger.warning("%s", problem)
            self.problem = problem
            await asyncio.sleep(max(LOOK_S, _REST_PER_ROW_S * self._store.committed().count(owners.TABLE)))

    async def _count(self) -> Counter[str]:
        """By owner: the copies of other zones' images that not everyone may see."""
        copies: Counter[str] = Counter()
        start = b""
        while rows := list(islice((read := self._store.committed()).scan(owners.TABLE, start), _ROWS_AT_ONCE)):
            for key, row in rows:
                with skipped("the owner of a copy"):
                    image = self._catalogue.get(read, read.decode(owners.TABLE, key, row)["uuid"])
                    if image is None or image["owner"] is None or image["visibility"] in ("public", "community"):
                        continue
                    if image["home_zone"] != self._zone or self._zone in replicas.of(image):
                        copies[image["owner"]] += 1
            start = rows[-1][0] + b"\x00"
            await asyncio.sleep(0)
        return copies

    async def _ask(self, copies: Counter[str]) -> None:
        now = time.monotonic()
        answers = self._answers = {owner: answer for owner, answer in self._answers.items() if owner in copies}
        if self._keystone is None or now < self._retry_at:
            return
        lasts_s = {True: _PRESENT_S, False: max(AGAIN_S, sum(not has for has, _ in answers.values()))}
        fresh = {owner for owner, (has, at) in answers.items() if now < at + lasts_s[has]}
        due = iter(copies.keys() - fresh)
        try:
            while some := list(islice(due, _PROJECTS_AT_ONCE)):
                found = await self._keystone.has_projects([self._projects.outward(owner) for owner in some])
                answers |= {owner: (has, now) for owner, has in zip(some, found, strict=True)}
        except KeystoneAway as error:
            self._refusal, self._retry_at = str(error), time.monotonic() + AGAIN_S

    def _described(self, copies: Counter[str]) -> str | None:
        def named(some: list[str]) -> str:
            names = ", ".join(f"{owner} ({copies[owner]})" for owner in some[:_NAMED_MAX])
            return names + (f" and {len(some) - _NAMED_MAX} more" if len(some) > _NAMED_MAX else "")

        ranked = sorted(copies, key=lambda owner: (-copies[owner], owner))
        if absent := [owner for owner in ranked if owner in self._answers and not self._answers[owner][0]]:
            return (
                f"no user of this zone can use the copies that it holds for the projects {named(absent)}: its Keystone "
                "has no project for them. Map each to a local one in [auth.projects], or create it with the same ID"
            )
        if unchecked := [owner for owner in ranked if owner not in self._answers and not self._projects.has(owner)]:
            return (
                f"this zone holds copies for the projects {named(unchecked)}, which are not in [auth.projects], and "
                f"can't ask whether its Keystone has them: {self._refusal}. If all zones share one Keystone, set "
                "auth.keystone.check_owners = false"
            )
        return None
