"""Chooses the endpoint for each request: the leader, or the nearest endpoint if any peer can serve the request.

Round-trip times are measured with health checks, separately from requests. An endpoint that failed is avoided for
`UNHEALTHY_S`, and counts as the farthest until a measurement succeeds. A peer without a leader also counts as the
farthest, because it may stay outdated for ever, like an observer that was left in an older epoch.

Once the registry has reported its voters, requests for the leader skip the endpoints of other peers: observers and
removed peers. These get the requests that any peer can serve, as long as they respond.

With `spares_leader`, a client sends such requests to the leader only if no other endpoint is usable. Among endpoints
that are about equally near, it takes the first in its own random order. So such clients spread evenly, also after a
peer was unreachable.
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
"""The limit of the delay, doubled with each failure, until a failed endpoint is measured again.

With many zones, the delay is then lengthened by a random factor.
"""
MEASURED_S = 15.0
"""The interval between measurements of an endpoint's round-trip time. With many zones, it is lengthened."""
STAY_S = 30.0
"""The factor that, times `Endpoints.slack_s`, gives the minimum period between moves to a nearer endpoint.

It applies with `spares_leader`. With many zones, round-trip times consist mostly of queueing, and each move adds TLS
handshakes to the queue.
"""
RISE = 0.25
"""The fraction by which an endpoint's estimated round-trip time moves towards a higher measurement.

Such a measurement is usually noise. A lower measurement replaces the estimate.
"""
NEARER_S, NEARER_SHARE = 0.005, 0.8
"""The thresholds for switching to a nearer endpoint.

Its round-trip time must be lower by more than `NEARER_S`, and below `NEARER_SHARE` times the current endpoint's.
"""


def full_urls(endpoints: Sequence[str] | Mapping[str, str]) -> Sequence[str] | Mapping[str, str]:
    """Return the endpoints as URLs: HOST:PORT means HTTPS, and a single string is one endpoint."""
    if isinstance(endpoints, Mapping):
        return dict(zip(endpoints, full_urls(list(endpoints.values())), strict=True))
    urls = [endpoints] if isinstance(endpoints, str) else endpoints
    return [url if "://" in url else f"https://{url}" for url in urls]


@dataclass(slots=True, eq=False)
class Endpoint:
    """The URL of a peer, with the client's knowledge of its health and latency.

    - `name`: the peer's name, if known.
    - `answers`: whether the last measurement or request got a response.
    - `rtt_s`: the round-trip time; None before a measurement, after a failure, and for a peer without a leader.
    - `may_be_far`: a connection attempt has timed out, and no quick response has come since.
    - `relays_at`: the earliest time at which the peer may be sent another heartbeat to relay.
    - `rank`: the endpoint's position in this client's random order.
    """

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
    """Tracks the health of a registry's endpoints, and chooses the endpoint for each request.

    `urls` is a list of URLs, or maps peer names to URLs. `also` lists further URLs, whose peers' names are unknown.
    `clock` is monotonic, in seconds. The attribute `slack_s` is the extra timeout for a large cloud
    (`raftreg.protocol.cloud_size`); it also makes measurements rarer.
    """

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
        """Update the endpoints from the registry's list of its current voters.

        Each entry is NAME (the voter is at its configured URL), NAME=URL (it is only at this URL), or NAME~URL (it is
        also at this URL).
        """
        matches = [re.fullmatch(r"([^=~]*)(?:([=~])(.*))?", voter) for voter in voters]
        entries = [(match[1], match[2], match[3]) for match in matches if match is not None]
        self._voters = {name for name, _, _ in entries}
        moved = {name for name, separator, _ in entries if separator == "="}
        known = {endpoint.url: endpoint for endpoint in (*self._configured, *self._all)}
        kept = [endpoint for endpoint in self._configured if endpoint.name not in moved]
        for name, separator, url in entries:
            if not separator:
                continue
            endpoint = known.get(url.rstrip("/")) or Endpoint(url.rstrip("/"))
            endpoint.name = name
            kept.append(endpoint)
        self._all = list(dict.fromkeys(kept))
        if self.preferred not in self.voters():
            self.preferred = random.choice(self.voters())

    def voters(self) -> list[Endpoint]:
        """Return the endpoints that may belong to voters: all except those known to belong to other peers."""
        possible = self._voters | {None} if self._voters else None
        return [endpoint for endpoint in self._all if possible is None or endpoint.name in possible] or self._all

    def readers(self) -> list[Endpoint]:
        """Return the endpoints that can serve reads: the voters, and other endpoints that currently respond."""
        voters = self.voters()
        return [endpoint for endpoint in self._all if endpoint in voters or endpoint.answers]

    def __iter__(self) -> Iterator[Endpoint]:
        return iter(self._all)

    def __len__(self) -> int:
        return len(self._all)

    @property
    def seeks_leader(self) -> bool:
        """Whether the client still has to find the leader's URL: no endpoint has its name, and some names are
        unknown.
        """
        if self.leader in (None, self.preferred.name):
            return False
        names = {endpoint.name for endpoint in self._all}
        return self.leader not in names and None in names

    def leading(self, asked: Collection[str] = ()) -> Endpoint:
        """Return the presumed leader if it is healthy, or else a random voter. URLs in `asked` are the last resort."""
        candidates = self._candidates(self.voters(), asked)
        return self.preferred if self.preferred in candidates else random.choice(candidates)

    def nearest(self, asked: Collection[str] = ()) -> Endpoint:
        """Return the endpoint for a request that any peer can serve: a near, healthy one, if possible not in `asked`.

        A small gain in round-trip time doesn't change the choice. With `spares_leader`, the leader is the last resort.
        """
        candidates = self._candidates(self.readers(), asked)
        if self._spares_leader and (spread := self._choose_sparing_leader(candidates)) is not None:
            if self.slack_s and self._clock() >= self._stays_until:
                self._stays_until = self._clock() + self.slack_s * STAY_S * random.uniform(1, 3)
            self._near = spread
            return spread
        measured = [endpoint for endpoint in candidates if endpoint.rtt_s is not None]
        best = min(measured, key=_distance) if measured else random.choice(candidates)
        if self._near not in candidates or self._is_worth_a_change(best):
            self._near = best
        return self._near

    def _choose_sparing_leader(self, candidates: list[Endpoint]) -> Endpoint | None:
        """Choose a near endpoint so that clients spread evenly, with the leader as the last resort.

        Returns None if no candidate is known to be usable.
        """
        others = [endpoint for endpoint in candidates if self.leader is None or endpoint.name != self.leader]
        measured = [endpoint for endpoint in others if endpoint.rtt_s is not None]
        untried = [endpoint for endpoint in others if endpoint.measure_at == float("-inf")]
        if self._clock() < self._stays_until and (self._near in measured or self._near in untried):
            return self._near
        if not measured:
            usable = untried or [endpoint for endpoint in candidates if self._is_spared(endpoint)]
            return min(usable, key=lambda endpoint: endpoint.rank, default=None)
        best_s = min(map(_distance, measured))
        margin_s = max(NEARER_S * (1 + self.slack_s), best_s / NEARER_SHARE - best_s)
        near = (
            endpoint
            for endpoint in measured
            if _distance(endpoint) <= best_s + (margin_s if endpoint is self._near else margin_s / 2)
        )
        return min(near, key=lambda endpoint: endpoint.rank)

    def _is_spared(self, endpoint: Endpoint) -> bool:
        """Return whether to keep load off this endpoint: it is the leader, it responds, and `spares_leader` is set."""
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
        """Return the endpoints whose round-trip time should be measured now."""
        now = self._clock()
        if len(self._all) == 1:
            return []
        return [endpoint for endpoint in self._all if endpoint.measure_at <= now and not self._is_spared(endpoint)]

    def measured(self, endpoint: Endpoint, rtt_s: float) -> None:
        """Record a measured round-trip time."""
        known = endpoint.rtt_s
        endpoint.rtt_s = rtt_s if known is None or rtt_s < known else known + (rtt_s - known) * RISE
        endpoint.failures = 0
        endpoint.measure_at = self._clock() + self._stretch_delay(MEASURED_S)
        self.answered(endpoint)

    def _stretch_delay(self, delay_s: float) -> float:
        """Lengthen a delay by a random factor that grows with the number of zones, to spread the peers' load."""
        return delay_s * (1 + random.uniform(0, self.slack_s)) if self.slack_s else delay_s

    def outdated(self, endpoint: Endpoint) -> None:
        """Record that the endpoint responds but has no leader, so that reads prefer other endpoints."""
        endpoint.rtt_s = None
        endpoint.measure_at = self._clock() + self._stretch_delay(UNHEALTHY_S)
        self.answered(endpoint)

    def answered(self, endpoint: Endpoint) -> None:
        """Mark the endpoint as healthy, because it has responded."""
        endpoint.unhealthy_until = 0.0
        endpoint.answers = True

    def avoid(self, endpoint: Endpoint) -> None:
        """Record a failure: avoid the endpoint for a while."""
        now = self._clock()
        rest_s = min(UNHEALTHY_S * 2**endpoint.failures, REST_MAX_S)
        endpoint.unhealthy_until = now + UNHEALTHY_S
        endpoint.measure_at = now + self._stretch_delay(rest_s)
        endpoint.failures = min(endpoint.failures + 1, 16)
        endpoint.rtt_s = None
        endpoint.answers = False
        if endpoint is self.preferred:
            others = [other for other in self.voters() if other is not endpoint]
            answering = [other for other in others if other.answers]
            self.preferred = random.choice(answering or others or self.voters())

    def named(self, url: str, name: str | None) -> None:
        """Record the name of the peer that responded at a URL."""
        for endpoint in self._all:
            if endpoint.url == url and name is not None:
                endpoint.name = name

    def prefer(self, leader: str | None, *, if_answers: bool = False) -> None:
        """Record the reported leader, and send further requests for the leader to its endpoint if that is healthy.

        If the leader has several endpoints, the endpoint with the fewest failures is chosen. With `if_answers`, only
        an endpoint that has responded counts.
        """
        self.leader = leader or self.leader
        leader_endpoints = [endpoint for endpoint in self._all if leader is not None and endpoint.name == leader]
        if if_answers:
            leader_endpoints = [endpoint for endpoint in leader_endpoints if endpoint.answers]
        if healthy := [endpoint for endpoint in leader_endpoints if endpoint.unhealthy_until <= self._clock()]:
            self.preferred = min(healthy, key=lambda endpoint: endpoint.failures)


def _distance(endpoint: Endpoint) -> float:
    return float("inf") if endpoint.rtt_s is None else endpoint.rtt_s
