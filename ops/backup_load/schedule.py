"""The times of all backups, computed from a seed.

Every server has a time of the day, evenly distributed over 24 hours in a shuffled order. On day d it is backed up, and
the backup of day d - keep is deleted. The UUID of a backup follows from seed, server and day, so nothing is stored.
"""

from __future__ import annotations

import math
import random
import uuid
from collections.abc import Iterator
from dataclasses import dataclass

DAY_S = 86_400.0


@dataclass(frozen=True)
class Backup:
    """One backup, due `due_s` real seconds after the start. `expired` is the UUID of the backup that it replaces."""

    server: int
    day: int
    due_s: float
    zone: str
    uuid: str
    expired: str | None


@dataclass(frozen=True)
class Schedule:
    """The daily backups of `servers` servers, which are spread over `zones`. Each server keeps `keep` backups.

    `speed` is the simulated seconds per real second. `salt` makes the UUIDs of two runs on one cluster different.
    """

    servers: int
    keep: int
    zones: tuple[str, ...]
    seed: int
    speed: float = 1.0
    salt: str = ""

    @property
    def per_s(self) -> float:
        """Backups per real second."""
        return self.servers / DAY_S * self.speed

    def backups(self) -> Iterator[Backup]:
        """Yield the backups of all days, without an end, in the order in which they are due."""
        chance = random.Random(self.seed)
        step = self._step(chance)
        first = chance.randrange(self.servers)
        day = 0
        while True:
            for slot in range(self.servers):
                jitter = random.Random(f"{self.seed}.{day}.{slot}").random()
                yield self._backup((first + slot * step) % self.servers, day, (slot + jitter) / self.servers)
            day += 1

    def _step(self, chance: random.Random) -> int:
        """Return a random stride that is coprime to the number of servers, and so visits each server once a day."""
        while math.gcd(step := chance.randrange(self.servers) + 1, self.servers) != 1:
            pass
        return step

    def _backup(self, server: int, day: int, share_of_day: float) -> Backup:
        return Backup(
            server, day, (day + share_of_day) * DAY_S / self.speed, self.zones[server % len(self.zones)],
            self.uuid_of(server, day), self.uuid_of(server, day - self.keep) if day >= self.keep else None,
        )  # fmt: skip

    def uuid_of(self, server: int, day: int) -> str:
        return str(uuid.uuid5(uuid.NAMESPACE_OID, f"{self.salt}.{self.seed}.{server}.{day}"))
