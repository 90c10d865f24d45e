"""The order and the times of faults, drawn by a seed before the run."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from chaos import config


@dataclass(frozen=True)
class Step:
    """One or two faults: the time without faults before them, and their duration once they are in force."""

    number: int
    faults: tuple[str, ...]
    calm_s: float
    lasts_s: float


def steps(seed: int, together: Sequence[str], alone: Sequence[str] = ()) -> Iterator[Step]:
    """An endless sequence. Every fault comes once before any is repeated. A third of the steps have two faults."""
    chance = random.Random(f"{seed}.schedule")
    number = 0
    while together or alone:
        order = [*together, *alone]
        chance.shuffle(order)
        for name in order:
            number += 1
            pair = name in together and len(together) > 1 and chance.random() < 1 / 3
            other = (chance.choice([one for one in together if one != name]),) if pair else ()
            calm_s = chance.uniform(config.CALM_MIN_S, config.CALM_MAX_S)
            yield Step(number, (name, *other), calm_s, chance.uniform(config.FAULT_MIN_S, config.FAULT_MAX_S))
