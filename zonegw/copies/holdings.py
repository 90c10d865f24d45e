"""Reports which public images this zone can boot during a partition, in its status and to the registry."""

import logging
from collections import Counter
from typing import Annotated, Any, TypedDict

from raftreg.model import public_images
from raftreg.model.api_schema import Count
from raftreg.model.public_images import VERDICTS, WHY, Holdings
from raftreg.service.figures import Figure
from raftreg.service.problems import Problem
from raftreg.service.workers import Delays, Due, Worker
from zonegw.blobs.predecessors import Predecessors, Rollout
from zonegw.copies.builds import Build
from zonegw.copies.prefetch import Prefetch
from zonegw.copies.report_sender import ReportSender
from zonegw.database import withdrawals
from zonegw.database.subsystem import Database
from zonegw.errors import RegistryAway, RegistryRefused
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)

_POLL_S = 1.0


class HoldingsStatus(TypedDict):
    """How many public images this zone holds."""

    public_images_held: Annotated[
        Count,
        Figure(
            "The number of public images that can boot in this zone during a partition.",
            metric="public_images_held",
            of_leader=True,
        ),
    ]
    public_images_lacking: Annotated[
        Count,
        Figure(
            "The number of public images that can't boot in this zone during a partition, except hidden and "
            "superseded builds.",
            metric="public_images_lacking",
            of_leader=True,
        ),
    ]


class HeldImages:
    """Reports which public images have their data in this zone, according to the latest prefetch scan."""

    def __init__(self, db: Database, prefetch: Prefetch, predecessors: Predecessors, link: Uplink) -> None:
        self._db = db
        self._prefetch = prefetch
        self._predecessors = predecessors
        self._link = link
        self._scan: object = None
        self._newest: list[Build] = []
        self._sender = ReportSender[Holdings](link, link.report_holdings)
        self.problem = Problem("public images", logger, self._describe_problem, of_leader=True)

    def _base_images(self) -> list[Build]:
        scan = self._prefetch.builds
        if scan is not self._scan and scan is not None:
            base_images = [build for build in scan.values() if build.is_base_image]
            base_images.sort(key=lambda build: -build.created_at)
            self._scan = scan
            self._newest = base_images[: public_images.IMAGES_MAX]
        return self._newest

    def _lacking(self) -> list[tuple[Build, public_images.Why, str]]:
        return [
            (build, *lack)
            for build in self._base_images()
            if build.lack and (lack := self._prefetch.missing_reason(build))
        ]

    def _rollouts(self) -> list[Rollout]:
        """Return the unfinished rollouts: names of public images that still wait for a new build or its data.

        Rollouts that still need the previous build come first, and then those whose new build is known.
        """
        rollouts = self._predecessors.rollouts(self._db.store.committed())
        unfinished = (rollout for rollout in rollouts if not rollout.has_arrived)
        return sorted(unfinished, key=lambda rollout: (not rollout.needs_predecessor, not rollout.decision.successor))

    def _replaced(self) -> dict[str, str]:
        """Map the UUID of each new build to the UUID of the previous build that stands in for it during a partition."""
        return {
            uuid: rollout.predecessor.row["uuid"] for rollout in self._rollouts() for uuid in rollout.decision.replaces
        }

    def document(self) -> HoldingsStatus:
        """Count the held and missing base images among the newest `IMAGES_MAX`, for the status.

        The status is public, so it names no image.
        """
        return {
            "public_images_held": sum(build.lack is None for build in self._base_images()),
            "public_images_lacking": sum(why != "superseded" for _, why, _ in self._lacking()),
        }

    def _describe_problem(self) -> str | None:
        errors = [error for _, why, error in self._lacking() if why == "no_space" and error]
        if not errors:
            return None
        return f"no space for {len(errors)} public images: {errors[0]}. Add space, or hide or delete old builds"

    def details(self) -> dict[str, Any]:
        """Return the operators' report on public images.

        It lists missing data, duplicate names, earlier builds that may be served in place of new builds, and images
        that an operator has deactivated for this zone.
        """
        replaced = self._replaced()
        names = Counter(build.name for build in self._base_images() if build.name)
        lacking = [
            {
                "image": build.uuid,
                "name": build.name,
                "why": why,
                "predecessor": replaced.get(build.uuid),
                "detail": error if why != "fetching" and error else WHY[why],
            }
            for build, why, error in self._lacking()
            if why != "superseded"
        ]
        return {
            "lacking": lacking,
            "equal_names": sorted(name for name, count in names.items() if count > 1),
            "predecessors": self._decisions(),
            "withdrawn": self._withdrawn(),
        }

    def _decisions(self) -> list[dict[str, Any]]:
        """Describe whether each replaced build of a public image is served in place of its successor, and why.

        Each image appears once, even if it has lost two names.
        """
        by_uuid: dict[str, Rollout] = {}
        for rollout in self._rollouts():
            by_uuid.setdefault(rollout.predecessor.row["uuid"], rollout)
        return list(map(_describe_rollout, by_uuid.values()))

    def _withdrawn(self) -> list[dict[str, Any]]:
        """Return UUID and name of the images that an operator has deactivated in this zone only."""
        read = self._db.store.committed()
        images = (self._db.catalogue.get(read, uuid) for uuid in withdrawals.uuids(read))
        return [{"image": image["uuid"], "name": image["name"]} for image in images if image]

    def _holdings(self) -> Holdings:
        held = [build.number for build in self._base_images() if build.number and build.lack is None]
        prefetches = self._predecessors.prefetches(self._db.store.committed())
        replaced = self._replaced()
        holdings = Holdings(prefetches=prefetches, held=held, lacking={}, replaced=[])
        decisions = (rollout.decision for rollout in reversed(self._rollouts()))
        verdicts = {successor["uuid"]: verdict for verdict, successor, _ in decisions if successor}
        for build, why, _ in self._lacking():
            if not build.number:
                continue
            holdings["lacking"].setdefault(why, []).append(build.number)
            if build.uuid in replaced:
                holdings["replaced"].append(build.number)
            if build.uuid in verdicts:
                holdings.setdefault("verdicts", {}).setdefault(verdicts[build.uuid], []).append(build.number)
        return holdings

    def worker(self) -> Worker:
        """Return the worker that reports to the registry which public images this zone holds, whenever that changes."""
        delay_s = self._db.config.limits.retry_delay_max_s
        return Worker(
            self._send,
            _POLL_S + self._link.slack_s,
            waits_first=True,
            retry_on=(RegistryAway, RegistryRefused),
            retry=Delays(delay_s, delay_s),
        )

    async def _send(self) -> Due:
        db = self._db
        link = self._link
        can_report = link.up and db.feed_state.is_current
        if can_report and (self._sender.has_tried or self._base_images()):
            await self._sender.send_if_needed(self._holdings(), db.catalogue.epoch(db.store.committed()))
        return Due(_POLL_S + link.slack_s)


def _describe_rollout(rollout: Rollout) -> dict[str, Any]:
    row = rollout.predecessor.row
    verdict, successor, _ = rollout.decision
    return {
        "image": row["uuid"],
        "name": row["name"],
        "successor": successor["uuid"] if successor else None,
        "verdict": verdict,
        "detail": VERDICTS[verdict],
    }
