"""The database subsystem, which bundles the zone's database with the objects that manage its main tables."""

import time
from collections.abc import Callable
from functools import partial
from typing import Any

from zonegw.config.gateway import Config
from zonegw.database import adoption, learnt_projects, repair, schema, zone_end
from zonegw.database.catalogue import Catalogue
from zonegw.database.feed_state import FeedState
from zonegw.database.id_pool import IdPool
from zonegw.database.quarantine import Quarantine
from zonegw.database.store import Store, free_bytes
from zonegw.database.write_queue import WriteQueue
from zonegw.records import Access
from zonegw.subsystem import Problems, Subsystem, Tasks


class Database(Subsystem):
    """The subsystem that gives all others the catalogue, write queue, ID pool, quarantine, configuration and clocks.

    `shows` returns whether an image belongs to the configured tenants.
    """

    OF_LEADER = ("runway_s", "id_rate_per_s", "ids_low")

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
        self.quarantine = Quarantine(store, config.limits, now_us)
        self.queue = WriteQueue(config.limits, now_us=now_us, clock=clock)
        self.catalogue = Catalogue(zone=config.zone, shows=shows, now_us=now_us)
        self.ids = IdPool(config.limits, clock=clock)
        self.feed_state = FeedState()

    def writers(self, tasks: Tasks) -> Tasks:
        """Wrap each task in `Store.writer`, so that a slow commit suspends the task instead of blocking the event
        loop.
        """
        return {name: partial(self.store.writer, run) for name, run in tasks.items()}

    def at_leader(self, tasks: Tasks) -> Tasks:
        """Return the tasks wrapped by `writers` if this gateway leads its zone, and no tasks otherwise."""
        return self.writers(tasks) if self.store.is_writable else {}

    def tasks(self) -> Tasks:
        adopt = partial(adoption.run, self.store, self.catalogue, self.config.zone)
        repair_index = partial(repair.run, self.store, self.catalogue.get, self.config.zone)
        return self.at_leader({"adoption": adopt, "repair of the index": repair_index})

    def document(self) -> dict[str, Any]:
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
            "queue_oldest_s": None if oldest_us is None else max(0.0, time.time() - oldest_us / 1e6),
            "parked": queue.parked_count(read),
            "quarantined": self.quarantine.count(read),
            "ids_low": self.ids.low(read),
            "ids_on_hand": runway.numbers,
            "runway_s": runway.seconds,
            "id_rate_per_s": runway.rate_per_s,
            "sealed_blocks": sum(1 for block in blocks if block["sealed"]),
            "block": {name: live[name] for name in ("first", "last", "next")} if live else None,
            "session": session.uuid if session else None,
            "acked_sequence": session.acked_sequence if session else 0,
            "sessions_lost": read.row(schema.SESSION_LOSSES) or [],
            "began_empty": zone_end.began_empty(read),
            "disk_free_bytes": free_bytes(self.store.directory),
            "store_used_bytes": self.store.used_bytes(),
        }

    def problems(self) -> Problems:
        read = self.store.committed()
        return {
            "zone": zone_end.retired_problem(read),
            "disk": self.store.hanging_problem(),
            "metadata room": self.store.problem(),
            "quarantine": self.quarantine.problem(read),
        }
