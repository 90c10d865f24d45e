"""Shortens the timers of Prometheus' rules and of Alertmanager's routes, so that an incident takes under a minute."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from typing import Any

# Timers up to this length are divided by the speedup. Longer ones grow by only one shortened minute per doubling, so
# they keep their order, and even an alert that waits for hours fires during an incident.
PROPORTIONAL_MAX_S = 300.0
# A shorter interval would be too short as the timeout of a scrape.
SCRAPE_MIN_S = 1.0
# A rate needs two samples, even if one scrape fails.
RANGE_SCRAPES_MIN = 3
# The product's recovery is not shortened, so `keep_firing_for` gets this much on top.
RECOVERY_S = 5.0

_UNITS_S = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800}
_PART = r"(\d+)(ms|[smhdw])"
_DURATION = r"(?:\d+(?:ms|[smhdw]))+"


def parse_duration(text: str) -> float:
    """Return the seconds of a Prometheus duration, such as 1m30s. Raises ValueError."""
    if not re.fullmatch(_DURATION, text):
        raise ValueError(f"{text!r} is not a duration such as 5m")
    return sum(int(number) * _UNITS_S[unit] for number, unit in re.findall(_PART, text))


def format_duration(seconds: float) -> str:
    return f"{round(seconds * 1000)}ms"


@dataclass(frozen=True)
class Timers:
    """Converts between shipped and shortened timers. With a `speedup` of 1, only timers over five minutes change.

    `shipped_interval_s` is the shipped interval of scrapes and of evaluations.
    """

    speedup: float
    shipped_interval_s: float

    @property
    def scrape_s(self) -> float:
        return max(self.shorten(self.shipped_interval_s), SCRAPE_MIN_S)

    def shorten(self, shipped_s: float) -> float:
        if shipped_s <= PROPORTIONAL_MAX_S:
            return shipped_s / self.speedup
        return (PROPORTIONAL_MAX_S + 60 * math.log2(shipped_s / PROPORTIONAL_MAX_S)) / self.speedup

    def shorten_rule(self, rule: dict[str, Any]) -> dict[str, Any]:
        """Return a rule with shorter `for`, `keep_firing_for`, ranges and offsets. Its thresholds stay."""
        expression = re.sub(rf"(?<=\[){_DURATION}(?=[]:])", self._shorten_range, rule["expr"])
        expression = re.sub(rf"(?<=:){_DURATION}(?=])|(?<=offset ){_DURATION}", self._shorten_match, expression)
        shortened = rule | {"expr": expression}
        for key, added_s in (("for", 0.0), ("keep_firing_for", RECOVERY_S)):
            if key in rule:
                shortened[key] = format_duration(self.shorten(parse_duration(rule[key])) + added_s)
        return shortened

    def shorten_route(self, route: dict[str, Any]) -> dict[str, Any]:
        """Return a route of Alertmanager, and those below it, with a shorter `group_wait`.

        Groups are sent again after each scrape instead of after `group_interval`. This is stricter than the shipped
        setting: an alert that is not inhibited for a moment is notified. `repeat_interval` stays.
        """
        shortened = route | {"group_interval": format_duration(self.scrape_s)}
        if "group_wait" in route:
            shortened["group_wait"] = format_duration(self.shorten(parse_duration(route["group_wait"])))
        if "routes" in route:
            shortened["routes"] = [self.shorten_route(child) for child in route["routes"]]
        return shortened

    def shipped_delay_s(self, active_s: float, notified_s: float, shipped_for_s: float) -> float:
        """Return the seconds from a fault to its notification with the shipped timers.

        `active_s` and `notified_s` are the measured seconds until the alert became pending, and until it was notified.
        The first part is the product's, and is not scaled. A scrape and an evaluation may each add a shipped interval.
        """
        waited_s = max(0.0, notified_s - active_s - self.shorten(shipped_for_s))
        return max(0.0, active_s) + 2 * self.shipped_interval_s + shipped_for_s + waited_s * self.speedup

    def _shorten_match(self, match: re.Match[str]) -> str:
        return format_duration(self.shorten(parse_duration(match[0])))

    def _shorten_range(self, match: re.Match[str]) -> str:
        return format_duration(max(self.shorten(parse_duration(match[0])), RANGE_SCRAPES_MIN * self.scrape_s))
