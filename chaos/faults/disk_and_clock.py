"""Slow disks and wrong wall clocks of one process, changed while it runs."""

from __future__ import annotations

import random
from abc import abstractmethod
from typing import Any

from chaos import config
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim, Fault


class Disturbance(Fault):
    """An effect of the preloaded library on one peer, observer or gateway."""

    _victim = ""
    _how: dict[str, Any]

    def available(self, cluster: ClusterUnderTest) -> str | None:
        return cluster.disturbances.missing

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._victim = chance.choice(cluster.servers)
        words, self._how = self._choose(chance)
        # A slow disk costs a gateway its leadership, and with it the requests under way.
        down = cluster.affected_by(self._victim) if self._victim in cluster.wiring.group_peers else ()
        return Aim(f"{self._victim}: {words}", down=down)

    @abstractmethod
    def _choose(self, chance: random.Random) -> tuple[str, dict[str, Any]]:
        """A description, and the arguments for `Disturbances.set`."""

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.disturbances.set(self._victim, **self._how)

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.disturbances.set(self._victim)


class SlowSync(Disturbance):
    """Every fsync takes longer."""

    name = "slow-fsync"

    def _choose(self, chance: random.Random) -> tuple[str, dict[str, Any]]:
        ms = chance.choice(config.FAULT_SYNC_DELAYS_MS)
        return f"syncs take {ms} ms more", {"sync_delay_ms": ms}


class ClockOffset(Disturbance):
    """The wall clock jumps in either direction and returns later. No promise may depend on it."""

    name = "clock-offset"

    def _choose(self, chance: random.Random) -> tuple[str, dict[str, Any]]:
        ahead_s = chance.choice(config.FAULT_CLOCK_OFFSETS_S)
        return f"its clock is {ahead_s:+} s off", {"clock_ahead_s": ahead_s}


class ClockAhead(Disturbance):
    """The leader's wall clock jumps ahead by days, and later back. No date may follow it, and no key may expire."""

    name = "clock-ahead"

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._victim = cluster.wait_leader()
        words, self._how = self._choose(chance)
        return Aim(f"leader {self._victim}: {words}")

    def _choose(self, chance: random.Random) -> tuple[str, dict[str, Any]]:
        days = chance.choice(config.FAULT_CLOCK_AHEAD_DAYS)
        return f"its clock is {days} days ahead", {"clock_ahead_s": days * 86_400}
