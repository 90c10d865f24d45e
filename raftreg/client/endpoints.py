"""The client's choice of an endpoint: the leader, or the nearest endpoint for requests that any peer can answer.

Round-trip times are measured with health checks, separately from requests. An endpoint that failed is used only if no
other is left, until a measurement succeeds. One that follows no leader may be outdated for ever, like an observer that
was left in an older epoch.

Once the registry has told who its voters are, requests for the leader go only to them. Another configured endpoint is
that of an observer or of a removed peer: it gets requests that any peer can answer, once it has answered a measurement.

A client that `spares_leader` reads there only if no other endpoint is fit. Of those that are about equally near, it
takes the first in a random order of its own, so that such clients spread evenly, also after a peer was away.
"""

from __future__ import annotations

import random
import re
import secrets
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

UNHEALTHY_S = 1.0
"""How long an endpoint that failed is avoided."""
REST_MAX_S = 8.0
"""The longest delay until an endpoint that failed is measured again. The delay doubles with each failure."""
MEASURED_S = 15.0
"""Interval between measurements of an endpoint."""
STAY_S = 30.0
"""For each second of slack, how long a client keeps a fit endpoint at least. In a crowd, round-trip times are mostly
waiting, and each move adds handshakes to it."""
RISE = 0.25
"""Weight of a new round-trip time that is longer than the known one, since most of those are noise. A shorter one
replaces the known one."""
NEARER_S, NEARER_SHARE = 0.005, 0.8
"""The client changes to another endpoint only if its round-trip time is shorter by this much, and by this factor."""


def full_urls(endpoints: Sequence[str] | Mapping[str, str]) -> Sequence[str] | Mapping[str, str]:
    """Return the endpoints as URLs: HOST:PORT means HTTPS, and a single string is one endpoint."""
    if isinstance(endpoints, Mapping):
        return dict(zip(endpoints, full_urls(list(endpoints.values())), strict=True))
    urls = [endpoints] if isinstance(endpoints, str) else endpoints
    return [url if "://" in url else f"https://{url}" for url in urls]


@dataclass(slots=True, eq=False)
class Endpoint:
    """A URL and its state. `name` is the peer's name; `answers` is the result of the last measurement or request;
    `rtt_s` is None before a measurement, after a failure, and for a peer without a leader. `may_be_far`: a connection
    has timed out, and no quick answer has come since. It gets no heartbeats to relay before `relays_at`."""

    url: str
    name: str | None = None
    unhealthy_until: float = 0.0
    failures: int = 0
    measure_at: float = float("-inf")
    rtt_s: float | None = None
    answers: bool = False
    may_be_far: bool = False
    is_observer: bool = False
    relays_at: float = 0.0
    rank: int = field(default_factory=lambda: secrets.randbits(32))
    accepts_compressed: bool = False


class Endpoints:
    """The endpoints of one registry: URLs, or URLs by the peers' names, and `also` of unknown peers. `clock` is
    monotonic, in seconds. `slack_s` is that of `raftreg.protocol.cloud_size`: it also makes measurements rarer."""

    def __init__(
        self,
        urls: Sequence[str] | Mapping[str, str],
        also: Sequence[str] = (),
        clock: Callable[[], float] = time.monotonic,
        *,
        spares_leader: bool = False,
    ) -> None:
        if not urls:
            raise ValueError("a registry client needs at least one endpoint, like https://host:port")
        named = urls if isinstance(urls, Mapping) else {}
        names = {url: name for name, url in named.items()}
        listed = [*(named.values() if isinstance(urls, Mapping) else urls), *also]
        self._configured = [Endpoint(url.rstrip("/"), names.get(url)) for url in dict.fromkeys(listed)]
        self._all = self._configured
        self._voters: set[str] = set()  # names; empty before the first change of the voters
        self._clock = clock
        self.preferred = random.choice(self._all)
        self._near = random.choice(self._all)
        self._spares_leader = spares_leader
        self.leader: str | None = None  # as last reported
        self.slack_s = 0
        self._stays_until = float("-inf")

    def learn(self, voters: Sequence[str]) -> None:
        """Use the present voters: NAME if it is where the configuration says, NAME=URL if it is there and nowhere else,
        or NAME~URL if it is also there."""
        found = [re.fullmatch(r"([^=~]*)(?:([=~])(.*))?", voter) for voter in voters]
        placed = [(match[1], match[2], match[3]) for match in found if match is not None]
        self._voters = {name for name, _, _ in placed}
        moved = {name for name, how, _ in placed if how == "="}
        known = {endpoint.url: endpoint for endpoint in (*self._configured, *self._all)}
        kept = [endpoint for endpoint in self._configured if endpoint.name not in moved]
        for name, url in ((name, url) for name, how, url in placed if how):
            endpoint = known.get(url.rstrip("/")) or Endpoint(url.rstrip("/"))
            endpoint.name = name
            kept.append(endpoint)
        self._all = list(dict.fromkeys(kept))
        if self.preferred not in self.voters():
            self.preferred = random.choice(self.voters())

    def voters(self) -> list[Endpoint]:
        """Return the endpoints that can be the leader. The name of a configured one is unknown until it answers."""
        possible = self._voters | {None} if self._voters else None
        return [endpoint for endpoint in self._all if possible is None or endpoint.name in possible] or self._all

    def readers(self) -> list[Endpoint]:
        """Return the endpoints for requests that any peer can answer."""
        voters = self.voters()
        return [endpoint for endpoint in self._all if endpoint in voters or endpoint.answers]

    def __iter__(self) -> Iterator[Endpoint]:
        return iter(self._all)

    def __len__(self) -> int:
        return len(self._all)

    @property
    def seeks_leader(self) -> bool:
        """Whether the reported leader may be at an endpoint that has not told its name yet."""
        if self.leader in (None, self.preferred.name):
            return False
        names = {endpoint.name for endpoint in self._all}
        return self.leader not in names and None in names

    def leading(self, asked: Collection[str] = ()) -> Endpoint:
        """Return the presumed leader if it is healthy, or a random other endpoint. Those in `asked` come last."""
        candidates = self._candidates(self.voters(), asked)
        return self.preferred if self.preferred in candidates else random.choice(candidates)

    def nearest(self, asked: Collection[str] = ()) -> Endpoint:
        """Return the nearest healthy endpoint that is not in `asked`. It does not change for a small gain."""
        candidates = self._candidates(self.readers(), asked)
        if self._spares_leader and (spread := self._spread(candidates)) is not None:
            if self.slack_s and self._clock() >= self._stays_until:
                self._stays_until = self._clock() + self.slack_s * STAY_S * random.uniform(1, 3)
            self._near = spread
            return spread
        measured = [endpoint for endpoint in candidates if endpoint.rtt_s is not None]
        best = min(measured, key=_distance) if measured else random.choice(candidates)
        if self._near not in candidates or self._is_worth_a_change(best):
            self._near = best
        return self._near

    def _spread(self, candidates: list[Endpoint]) -> Endpoint | None:
        """Return the choice of a client that spares the leader; None if no endpoint is known to be fit."""
        others = [one for one in candidates if self.leader is None or one.name != self.leader]
        measured = [one for one in others if one.rtt_s is not None]
        untried = [one for one in others if one.measure_at == float("-inf")]
        if self._clock() < self._stays_until and (self._near in measured or self._near in untried):
            return self._near
        if not measured:
            fit = untried or [one for one in candidates if self._is_spared(one)]
            return min(fit, key=lambda one: one.rank, default=None)
        best_s = min(map(_distance, measured))
        margin_s = max(NEARER_S * (1 + self.slack_s), best_s / NEARER_SHARE - best_s)
        near = (one for one in measured if _distance(one) <= best_s + (margin_s if one is self._near else margin_s / 2))
        return min(near, key=lambda one: one.rank)

    def _is_spared(self, endpoint: Endpoint) -> bool:
        return self._spares_leader and self.leader is not None and endpoint.name == self.leader and endpoint.answers

    def _is_worth_a_change(self, best: Endpoint) -> bool:
        present = _distance(self._near)
        other = _distance(best)
        return other < present * NEARER_SHARE and other < present - NEARER_S

    def _candidates(self, endpoints: list[Endpoint], asked: Collection[str]) -> list[Endpoint]:
        now = self._clock()
        candidates = [endpoint for endpoint in endpoints if endpoint.url not in asked] or endpoints
        return [endpoint for endpoint in candidates if endpoint.unhealthy_until <= now] or candidates

    def due(self) -> list[Endpoint]:
        """Return the endpoints whose measurement is due."""
        now = self._clock()
        if len(self._all) == 1:
            return []
        return [endpoint for endpoint in self._all if endpoint.measure_at <= now and not self._is_spared(endpoint)]

    def measured(self, endpoint: Endpoint, rtt_s: float) -> None:
        """Record a measured round-trip time."""
        known = endpoint.rtt_s
        endpoint.rtt_s = rtt_s if known is None or rtt_s < known else known + (rtt_s - known) * RISE
        endpoint.failures, endpoint.measure_at = 0, self._clock() + self._stretched(MEASURED_S)
        self.answered(endpoint)

    def _stretched(self, delay_s: float) -> float:
        return delay_s * (1 + random.uniform(0, self.slack_s)) if self.slack_s else delay_s

    def outdated(self, endpoint: Endpoint) -> None:
        """The endpoint answers but follows no leader: for reads, all others are nearer until it does."""
        endpoint.rtt_s, endpoint.measure_at = None, self._clock() + self._stretched(UNHEALTHY_S)
        self.answered(endpoint)

    def answered(self, endpoint: Endpoint) -> None:
        """Record an answer: the endpoint is healthy."""
        endpoint.unhealthy_until = 0.0
        endpoint.answers = True

    def avoid(self, endpoint: Endpoint) -> None:
        """Record a failure: avoid the endpoint for a while."""
        now = self._clock()
        rest_s = min(UNHEALTHY_S * 2**endpoint.failures, REST_MAX_S)
        endpoint.unhealthy_until, endpoint.measure_at = now + UNHEALTHY_S, now + self._stretched(rest_s)
        endpoint.failures = min(endpoint.failures + 1, 16)
        endpoint.rtt_s = None
        endpoint.answers = False
        if endpoint is self.preferred:
            others = [other for other in self.voters() if other is not endpoint]
            answering = [other for other in others if other.answers]
            self.preferred = random.choice(answering or others or self.voters())

    def named(self, url: str, name: str | None) -> None:
        """Record the name of the peer that answered at a URL."""
        for endpoint in self._all:
            if endpoint.url == url and name is not None:
                endpoint.name = name

    def prefer(self, leader: str | None) -> None:
        """Prefer the endpoint of the peer that was reported as leader, if it is healthy. Of several, take the one that
        failed least."""
        self.leader = leader or self.leader
        its = [one for one in self._all if leader is not None and one.name == leader]
        if healthy := [one for one in its if one.unhealthy_until <= self._clock()]:
            self.preferred = min(healthy, key=lambda one: one.failures)


def _distance(endpoint: Endpoint) -> float:
    return float("inf") if endpoint.rtt_s is None else endpoint.rtt_s
