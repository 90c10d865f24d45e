"""Faults that slow down the disk syncs of a running process, or shift its wall clock."""

from __future__ import annotations

import random
from abc import abstractmethod
from typing import Any

from chaos import config
from chaos.cluster.under_test import ClusterUnderTest
from chaos.faults.fault import Aim, Fault


class Disturbance(Fault):
    """The base class of disk and clock faults, which an LD_PRELOAD library injects into one peer or gateway."""

    _victim = ""
    _parameters: dict[str, Any]

    def why_unavailable(self, cluster: ClusterUnderTest) -> str | None:
        return cluster.disturbances.missing

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._victim = chance.choice(cluster.servers)
        description, self._parameters = self._choose(chance)
        # A slow disk can cost a gateway its leadership, and with it the requests under way.
        down = cluster.affected_by(self._victim) if self._victim in cluster.wiring.group_peers else ()
        return Aim(f"{self._victim}: {description}", down=down, clock=self._clock)

    @property
    def _clock(self) -> tuple[str, int] | None:
        ahead_s = self._parameters.get("clock_ahead_s")
        return (self._victim, ahead_s) if ahead_s else None

    @abstractmethod
    def _choose(self, chance: random.Random) -> tuple[str, dict[str, Any]]:
        """Draw the fault's parameters. Return their description, and the keyword arguments for `Disturbances.set`."""

    def inject(self, cluster: ClusterUnderTest) -> None:
        cluster.disturbances.set(self._victim, **self._parameters)

    def heal(self, cluster: ClusterUnderTest) -> None:
        cluster.disturbances.set(self._victim)


class SlowSync(Disturbance):
    """A fault that delays every fsync of one process."""

    name = "slow-fsync"

    def _choose(self, chance: random.Random) -> tuple[str, dict[str, Any]]:
        ms = chance.choice(config.FAULT_SYNC_DELAYS_MS)
        return f"syncs take {ms} ms more", {"sync_delay_ms": ms}


class ClockOffset(Disturbance):
    """A fault that sets one process's wall clock forward or back until healing. No guarantee may depend on that
    clock.
    """

    name = "clock-offset"

    def _choose(self, chance: random.Random) -> tuple[str, dict[str, Any]]:
        ahead_s = chance.choice(config.FAULT_CLOCK_OFFSETS_S)
        return f"its clock is {ahead_s:+} s off", {"clock_ahead_s": ahead_s}


class ClockAhead(Disturbance):
    """A fault that sets the registry leader's wall clock days ahead until healing.

    Stored timestamps must not follow the jump, and no idempotency key may expire.
    """

    name = "clock-ahead"

    def aim(self, cluster: ClusterUnderTest, chance: random.Random) -> Aim:
        self._victim = cluster.wait_leader()
        description, self._parameters = self._choose(chance)
        return Aim(f"leader {self._victim}: {description}", clock=self._clock)

    def _choose(self, chance: random.Random) -> tuple[str, dict[str, Any]]:
        days = chance.choice(config.FAULT_CLOCK_AHEAD_DAYS)
        return f"its clock is {days} days ahead", {"clock_ahead_s": days * 86_400}
