"""Zones drain their buffered backups on random links, the worst link and an intermittent link (guarantee P13).

Each link has a zone and a registry of its own, so that no zone adds to the backlog of another. SEED repeats a run.
"""

from __future__ import annotations

import base64
import math
import os
import random
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, replace

from chaos import backlog, config
from chaos.checker.validators.catch_up import CatchUp, check_catch_ups, describe
from chaos.checkout import RUN_DIR
from chaos.cluster.wan import namespaces
from chaos.cluster.wan.profiles import FAST, WORST, Profile
from chaos.cluster.wan.zone import RemoteZone
from chaos.names import select_by_name
from chaos.workloads import nova_backups
from chaos.workloads.nova_backups import NovaBackup
from ops.measure.driver import drive
from ops.soak import peers
from ops.soak.outcome import Outcome
from zonegw.config.limits import WIDE_METADATA_MAX_BYTES
from zonegw.images.attributes import metadata_bytes

_LOGS = RUN_DIR / "soak" / "links"
# Zones mostly wait for their links, so two cores carry several clusters.
_ZONES_AT_ONCE = 4
_MBIT_PER_S_MAX = 100.0
_BUFFER_MIN_MS = 100
_BUFFER_MAX_MS = 2000
# Each stays below `limits.property_value_max_bytes`.
_LARGE_PROPERTIES = 8
# In msgpack, such a string has a length field that an empty string lacks.
_LENGTH_BYTES = 2


@dataclass(frozen=True)
class Case:
    """One zone's link and backlog."""

    name: str
    profile: Profile
    backups_at_once: int = 10
    has_largest_image: bool = False
    outages: backlog.Outages | None = None


_FIXED_CASES = (
    Case("worst", WORST, has_largest_image=True),
    # The link is so slow, and its first outage so early, that the drain is interrupted.
    Case(
        "intermittent",
        replace(WORST, round_trip_ms=600, loss=0),
        outages=backlog.Outages(first_up_s=10, down_s=40, up_s=20),
    ),
)


async def run(count: int = 20, *, only: Sequence[str] = ()) -> Outcome:
    """Drain on the fixed links and on `count` random ones, or on those of them that `only` names."""
    if reason := namespaces.missing_prerequisite():
        return Outcome("links", skipped=reason)
    seed = int(os.environ.get("SEED") or secrets.randbelow(10**9))
    chance = random.Random(seed)
    known = [*_FIXED_CASES, *(random_case(f"random{number + 1}", chance) for number in range(count))]
    cases = select_by_name("link", {case.name: case for case in known}, only)
    print(f'to repeat one link: SEED={seed} make soak ARGS="links --count {count} --link NAME"', flush=True)
    print(f"the logs go to {_LOGS}", flush=True)
    outcome = Outcome("links")
    catch_ups: list[CatchUp] = []

    async def try_case(case: Case) -> None:
        try:
            catch_up = await _catch_up(case, seed)
        except Exception as error:
            outcome.problems.append(f"{case.name} was not completed: {error!r}")
            print(outcome.problems[-1], flush=True)
        else:
            catch_ups.append(catch_up)
            print(f"{case.profile}: {describe(catch_up)}", flush=True)

    with namespaces.private_network():
        await drive([try_case] * _ZONES_AT_ONCE, cases)
    check = check_catch_ups(catch_ups)
    outcome.problems += [violation.sentence for violation in check.shown] + check.unknown
    outcome.figures = {"seed": seed, "links": len(cases), "caught_up": check.verified}
    return outcome


def random_case(name: str, chance: random.Random) -> Case:
    """Draw a link from the range of P13. Rates are log-uniform, so that many links are slow."""

    def mbit_per_s() -> float:
        exponent = chance.uniform(math.log(WORST.up_mbit_per_s), math.log(_MBIT_PER_S_MAX))
        return round(math.exp(exponent), 3)

    profile = Profile(
        down_mbit_per_s=mbit_per_s(),
        up_mbit_per_s=mbit_per_s(),
        round_trip_ms=round(chance.uniform(1, WORST.round_trip_ms)),
        buffer_ms=chance.randint(_BUFFER_MIN_MS, _BUFFER_MAX_MS),
        loss=round(chance.uniform(0, WORST.loss), 3),
    )
    return Case(name, profile, backups_at_once=chance.choice((1, 10, config.BACKLOG_BACKUPS)))


async def _catch_up(case: Case, seed: int) -> CatchUp:
    chance = random.Random(f"{seed}.{case.name}")
    backups = nova_backups.generate(config.BACKLOG_BACKUPS, chance)
    extra_bytes = 0
    if case.has_largest_image:
        middle = len(backups) // 2
        backups[middle] = with_largest_metadata(backups[middle], chance)
        extra_bytes = WIDE_METADATA_MAX_BYTES
    async with peers.running(
        gateways={f"{case.name}-1": case.name}, wan={case.name: FAST}, wan_seed=seed, keep_logs_in=_LOGS / case.name
    ) as cluster:
        zone = RemoteZone(cluster, case.name)
        await backlog.buffer(zone, backups, at_once=case.backups_at_once)
        # The zone has only measured a fast link so far, and must adapt.
        zone.link.change(case.profile)
        return await backlog.drain(zone, backups, extra_bytes=extra_bytes, outages=case.outages)


def with_largest_metadata(backup: NovaBackup, chance: random.Random) -> NovaBackup:
    """Add properties of random characters, which hardly compress, up to the last byte that a gateway accepts."""
    names = [f"large_{number}" for number in range(_LARGE_PROPERTIES)]
    used_bytes = metadata_bytes(backup.attributes["name"], backup.properties | dict.fromkeys(names, ""), [])
    free_bytes = WIDE_METADATA_MAX_BYTES - used_bytes - _LARGE_PROPERTIES * _LENGTH_BYTES
    filler = base64.b85encode(chance.randbytes(free_bytes)).decode()[:free_bytes]
    large = {name: filler[number::_LARGE_PROPERTIES] for number, name in enumerate(names)}
    return replace(backup, first_properties={**backup.first_properties, **large})
