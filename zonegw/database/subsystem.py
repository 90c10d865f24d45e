"""The database subsystem, which bundles the zone's database with the objects that manage its main tables."""

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Annotated, TypedDict

from raftreg.model.api_schema import Count, NonNegative, Schema
from raftreg.service.figures import Figure
from raftreg.service.known_time import known_time
from raftreg.service.limit_use import Limit, Use
from raftreg.service.problems import Problem
from raftreg.service.workers import Workers
from zonegw.config.gateway import Config
from zonegw.database import learnt_projects, repair, schema, usage, zone_end
from zonegw.database.catalogue import Catalogue
from zonegw.database.feed_state import FeedState
from zonegw.database.id_pool import IdPool
from zonegw.database.quarantine import Quarantine
from zonegw.database.running_clock import RunningClock
from zonegw.database.store import Store, free_bytes
from zonegw.database.write_queue import WriteQueue
from zonegw.records import Access, BeganEmpty, SessionLoss
from zonegw.subsystem import Subsystem

logger = logging.getLogger(__name__)


class BlockStatus(TypedDict):
    """An ID block."""

    first: Annotated[int, Schema("Number"), Figure("The lowest image number of the block.")]
    last: Annotated[int, Schema("Number"), Figure("The highest image number of the block, inclusive.")]
    next: Annotated[int, Schema("Number"), Figure("The number that the next new image gets.")]


class DatabaseStatus(TypedDict):
    """The figures of the catalogue, the write queue and the image numbers."""

    learnt_projects: Annotated[
        int | None,
        Figure(
            "The number of projects whose images the zone has fetched on demand; null unless the zone learns its "
            "projects."
        ),
    ]
    catalogue_images: Annotated[
        Count,
        Figure("The number of images in the catalogue, the gateway's copy of the metadata.", metric="catalogue_images"),
    ]
    queue_depth: Annotated[
        Count,
        Figure(
            "The number of pending writes, which the zone has acknowledged and the registry has yet to confirm.",
            metric="queue_depth",
        ),
    ]
    queue_oldest_s: Annotated[
        NonNegative | None,
        Figure(
            "The age of the oldest pending write, in seconds; null, and 0 in the metric, without one.",
            metric="queue_oldest_seconds",
            unknown=0,
        ),
    ]
    parked: Annotated[
        Count,
        Figure(
            "The number of parked writes, which wait in the dead-letter queue for an operator. `zonegw parked list` "
            "shows them.",
            metric="parked",
        ),
    ]
    quarantined: Annotated[
        Count,
        Figure(
            "The number of records that could not be processed, and were set aside. `zonegw quarantine list` shows "
            "them.",
            metric="quarantined",
        ),
    ]
    ids_low: Annotated[
        bool,
        Figure("Whether few image numbers are left for the present rate of creates.", metric="ids_low", of_leader=True),
    ]
    ids_on_hand: Annotated[
        Count, Figure("How many unused image numbers the gateway has in its ID blocks.", metric="ids_on_hand")
    ]
    runway_s: Annotated[
        NonNegative | None,
        Figure(
            "Seconds until the gateway's image numbers run out at the present rate of creates; unknown while none "
            "are being used.",
            metric="runway_seconds",
            of_leader=True,
        ),
    ]
    id_rate_per_s: Annotated[
        NonNegative, Figure("The recent rate at which image numbers are used, per second.", of_leader=True)
    ]
    sealed_blocks: Annotated[
        Count, Figure("The number of recorded ID blocks that the gateway has given up, as after a lost session.")
    ]
    block: Annotated[
        BlockStatus | None,
        Figure("The ID block from which the gateway numbers new images; null if it has no usable block."),
    ]
    session: Annotated[
        str | None,
        Figure(
            "The UUID of the session in which the gateway sends its writes to the registry; null before the first is"
            " created."
        ),
    ]
    acked_sequence: Annotated[
        Count,
        Figure(
            "The sequence number of the session's last write that the registry has acknowledged; 0 if there is none."
        ),
    ]
    sessions_lost: Annotated[
        list[SessionLoss], Figure("The latest sessions that the registry fenced or found diverged.")
    ]
    began_empty: Annotated[
        BeganEmpty | None,
        Figure(
            "Null unless the gateway began with an empty database although the registry knew an earlier session of "
            "it. Writes that were only queued or parked in the earlier database are lost."
        ),
    ]
    disk_free_bytes: Annotated[
        Count, Figure("The free space on the disk of the gateway's database, in bytes.", metric="disk_free_bytes")
    ]
    store_used_bytes: Annotated[
        Count,
        Figure("The bytes in use in the gateway's database, which holds the metadata.", metric="store_used_bytes"),
    ]


class Database(Subsystem):
    """The subsystem that gives all others the catalogue, write queue, ID pool, quarantine, configuration and clocks.

    `shows` returns whether an image belongs to the configured tenants.
    """

    def __init__(
        self,
        config: Config,
        store: Store,
        shows: Callable[[Access], bool],
        now_us: Callable[[], int],
        clock: Callable[[], float],
    ) -> None:
        self.config = config
        self.store = store
        self.now_us = now_us
        self.clock = clock
        self.running_clock = RunningClock(store, clock=clock)
        self.quarantine = Quarantine(store, config.limits, now_us)
        self.queue = WriteQueue(config.limits, now_us=now_us, clock=clock)
        self.catalogue = Catalogue(zone=config.zone, shows=shows, now_us=now_us)
        self.ids = IdPool(config.limits, clock=clock)
        self.feed_state = FeedState()

    def writers(self, workers: Workers) -> Workers:
        """Run the workers' steps in `Store.writer`, so that a slow commit suspends them instead of the event loop."""
        return {name: replace(worker, step=partial(self.store.writer, worker.step)) for name, worker in workers.items()}

    def at_leader(self, workers: Workers) -> Workers:
        """Return the workers as `writers` if this gateway leads its zone, and no workers otherwise."""
        return self.writers(workers) if self.store.is_writable else {}

    def workers(self) -> Workers:
        repair_index = repair.worker(self.store, self.catalogue.get, self.config.zone)
        return self.at_leader({"repair of the index": repair_index})

    def document(self) -> DatabaseStatus:
        read = self.store.committed()
        queue = self.queue
        runway = self.ids.runway(read)
        blocks = list(self.ids.blocks(read))
        live = next((block for block in blocks if not block["sealed"]), None)
        session = queue.session(read)
        oldest_us = queue.oldest_us(read)
        return {
            "learnt_projects": learnt_projects.size(read)[0] if learnt_projects.is_partial(read) else None,
            "catalogue_images": self.catalogue.count(read),
            "queue_depth": queue.depth(read),
            "queue_oldest_s": None if oldest_us is None else max(0.0, known_time.now_s() - oldest_us / 1e6),
            "parked": queue.parked_count(read),
            "quarantined": self.quarantine.count(read),
            "ids_low": self.ids.low(read),
            "ids_on_hand": runway.numbers,
            "runway_s": runway.seconds,
            "id_rate_per_s": runway.rate_per_s,
            "sealed_blocks": sum(1 for block in blocks if block["sealed"]),
            "block": {"first": live["first"], "last": live["last"], "next": live["next"]} if live else None,
            "session": session.uuid if session else None,
            "acked_sequence": session.acked_sequence if session else 0,
            "sessions_lost": read.row(schema.SESSION_LOSSES) or [],
            "began_empty": zone_end.began_empty(read),
            "disk_free_bytes": free_bytes(self.store.directory),
            "store_used_bytes": self.store.used_bytes(),
        }

    def problems(self) -> list[Problem]:
        store = self.store
        return [
            Problem("zone", logger, lambda: zone_end.retired_problem(store.committed()), level=logging.DEBUG),
            Problem("clock", logger, known_time.describe_problem),
            Problem("disk", logger, store.hanging_problem, level=logging.ERROR),
            Problem("metadata room", logger, self._describe_lack_of_space, level=logging.DEBUG),
            Problem(
                "quarantine", logger, lambda: self.quarantine.describe_problem(store.committed()), level=logging.DEBUG
            ),
        ]

    def _describe_lack_of_space(self) -> str | None:
        """Return why the writes of all projects, or those of the largest project, are refused for lack of space."""
        store = self.store
        if (problem := store.describe_problem()) is not None:
            return problem
        if store.is_scarce and usage.any_has_most(store.committed()):
            return (
                "the gateway's disk or metadata quota is nearly full, so the project with more than half of all images "
                "can't add any (limits.scarce_part); free space, or delete images"
            )
        return None

    def limits(self) -> list[Limit]:
        store = self.store
        queue = Limit(
            "write_queue",
            "places for pending writes (limits.queue_depth_max)",
            lambda: Use(self.queue.depth(store.committed()), self.queue.depth_max),
            refused="further writes are refused",
            remedy="restore the link to the registry, or raise the limit",
        )
        size = Limit(
            "database_bytes",
            "bytes of the gateway's database (limits.store_soft_limit_bytes)",
            lambda: Use(store.used_bytes(), store.limits.store_soft_limit_bytes),
            refused="writes that add metadata are refused",
            remedy="raise the limit, delete images, or retry or discard the writes of `zonegw parked list`",
        )
        return [queue, size, *self.quarantine.limits()]
