"""Draws the order and the durations of a run's faults from its seed."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from chaos import config


@dataclass(frozen=True)
class Step:
    """One step of the fault schedule: a pause of `calm_s`, and then one or two faults that last `lasts_s`."""

    number: int
    faults: tuple[str, ...]
    calm_s: float
    lasts_s: float


def steps(seed: int, together: Sequence[str], alone: Sequence[str] = ()) -> Iterator[Step]:
    """Yield an endless schedule of faults, in shuffled rounds that have one step for each fault.

    With a probability of 1/3, a fault in `together` is combined with another from that list. The faults in `alone` are
    never combined.
    """
    chance = random.Random(f"{seed}.schedule")
    number = 0
    while together or alone:
        order = [*together, *alone]
        chance.shuffle(order)
        for name in order:
            number += 1
            is_pair = name in together and len(together) > 1 and chance.random() < 1 / 3
            other = (chance.choice([candidate for candidate in together if candidate != name]),) if is_pair else ()
            calm_s = chance.uniform(config.CALM_MIN_S, config.CALM_MAX_S)
            yield Step(number, (name, *other), calm_s, chance.uniform(config.FAULT_MIN_S, config.FAULT_MAX_S))
