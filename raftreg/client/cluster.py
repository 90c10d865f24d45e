"""Requests about the registry itself: status, compaction, feature level, certificates and voters."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import msgspec

from raftreg import aliases, errors
from raftreg.client.endpoints import Endpoint
from raftreg.client.requests import Attempt, Document, Requests, new_key, path_of, query_of
from raftreg.credentials.revocations import Revocation
from raftreg.protocol import wire
from raftreg.state.commands import REVOCATIONS_MAX
from raftreg.state.schema import (
    CertificatesRevoked,
)
from raftreg.wan.connector import address_of
from raftreg.wan.resolver import shared_resolver

# A stolen peer that responds slowly delays the lists of the others for this long. The longest list takes nearly as long
# on the slowest link.
_REVOCATIONS_MAX_S = 30.0


class ClusterRequests(Requests):
    """The methods of `Client` for the cluster."""

    async def status(self) -> Document:
        """Return what one peer knows about the cluster and itself."""
        return aliases.complete_status(await self.request("GET", "status"))

    async def peer_status(
        self, deadline_s: float = 2.0, *, also: Sequence[str] = ()
    ) -> dict[str, Document | errors.RegistryError]:
        """Return the status of every endpoint by URL, or its error. `also` are further URLs to ask."""
        answers = await self.each("GET", "status", deadline_s=deadline_s, also=also)
        return {url: aliases.complete_status(one) if isinstance(one, dict) else one for url, one in answers.items()}

    async def each(
        self,
        method: str,
        path: str,
        *,
        params: Mapping[str, Any] | None = None,
        body: Document | None = None,
        deadline_s: float = 2.0,
        also: Sequence[str] = (),
    ) -> dict[str, Document | errors.RegistryError]:
        """Send one request to all endpoints at once, without retries; return responses or errors by URL.

        An endpoint that belongs to no voter and does not respond is omitted: it may belong to a removed peer.
        """

        async def ask(endpoint: Endpoint) -> Document | errors.RegistryError:
            data = None if body is None else wire.encode(body, as_msgpack=True)
            kind = {} if body is None else {"Content-Type": wire.MSGPACK}
            headers = {**self.headers, **kind}
            attempt = Attempt(method, f"{wire.PREFIX}/{path}", query_of(params), data, headers, is_single=True)
            host, _ = address_of(endpoint.url)
            if self._is_adaptive and host:
                await shared_resolver().prepare(host)
            try:
                return await self.once(attempt, endpoint, deadline_s)
            except errors.RegistryError as error:
                return error

        answers: dict[str, Document | errors.RegistryError] = {}
        more = [Endpoint(url) for url in also]
        # An answer may name voters that are new, and others that are none any more.
        while new := [endpoint for endpoint in (*self.endpoints, *more) if endpoint.url not in answers]:
            found = await asyncio.gather(*(ask(endpoint) for endpoint in new))
            answers |= {endpoint.url: answer for endpoint, answer in zip(new, found, strict=True)}
        expected = [*self.endpoints.voters(), *more]
        asked = [*self.endpoints, *more]
        silent = [one for one in asked if isinstance(answers[one.url], errors.Indefinite)]
        # A peer may have several URLs: the first that answers counts, or the one that the registry named last.
        chosen = {one.name or one.url: one for one in (*silent, *(one for one in asked[::-1] if one not in silent))}
        return {
            one.url: answers[one.url]
            for one in asked
            if one in chosen.values() and (one in expected or one not in silent)
        }

    async def compact(
        self,
        *,
        floor: int | None = None,
        age_s: int | None = None,
        progress: Callable[[int, int], None] = lambda _floor, _most: None,
    ) -> int:
        """Remove changes below revision `floor`, or older than `age_s`; return the new floor. For operators.

        `progress` is called with the floor reached so far, and the highest possible one.
        """
        while True:
            # One request does as much as its deadline permits; the next one continues.
            ok = await self.request("POST", "compact", body={"floor": floor, "age_s": age_s}, safe=True)
            progress(ok["floor"], floor or ok["revision"])
            if not ok["more"]:
                return int(ok["floor"])

    async def raise_level(self, to: int | None = None) -> int:
        """Raise the feature level, by default to the highest that voters support; return the level in force.

        Raises LevelHeldBack if a member does not support it. For operators.
        """
        while True:
            # One request does as much as its deadline permits; the next one continues.
            ok = await self.request("POST", "level/raise", body={"level": to}, safe=True)
            if not ok["more"]:
                return int(ok["level"])

    async def renewed_certificate(self) -> bytes:
        """Return a renewal of this client's certificate, for `raftreg.credentials.holder.Holder.renew`."""
        return str((await self.request("POST", "renewal", safe=True)).get("certificate")).encode()

    async def revoke(self, revocation: Revocation) -> CertificatesRevoked:
        """Have certificates refused from now on, and fence the session of their gateway."""
        answer = await self.request("POST", "revocations", body=msgspec.structs.asdict(revocation), key=new_key())
        return cast(CertificatesRevoked, answer)

    async def revocations(self) -> list[Revocation]:
        """Return the latest revocation of each role and name."""
        return msgspec.convert((await self.request("GET", "revocations"))["revocations"], list[Revocation])

    async def revocations_of_all(self, deadline_s: float, *, spare_leader: bool = False) -> list[Revocation] | None:
        """Return the revocations that any endpoint has, also without a majority; None if none responds.

        A stolen peer can name other voters, or take their names. So the configured endpoints are always asked, and no
        response changes which others count. With `spare_leader`, two other configured endpoints with a current state
        respond instead of the leader: at least one of them is not stolen.
        """
        urls = dict.fromkeys([*self._configured, *(endpoint.url for endpoint in self.endpoints)])
        lists: list[list[Revocation]] = []
        current: set[str] = set()

        async def ask(url: str) -> None:
            stale = [("consistency", "stale")]
            attempt = Attempt("GET", f"{wire.PREFIX}/revocations", stale, None, dict(self.headers), is_single=True)
            if self._is_adaptive:
                attempt.deadline = time.monotonic() + max(deadline_s, _REVOCATIONS_MAX_S)
            answer = await self.once(attempt, Endpoint(url), deadline_s)
            lists.append(msgspec.convert(answer["revocations"][:REVOCATIONS_MAX], list[Revocation]))
            if url in self._configured and float(attempt.answered[wire.HEADER_STALENESS]) <= deadline_s:
                current.add(attempt.answered[wire.HEADER_PEER])

        leader = self.endpoints.leader if spare_leader else None
        spared = [one.url for one in self.endpoints if leader is not None and one.name == leader]
        await asyncio.gather(*(ask(url) for url in urls if url not in spared), return_exceptions=True)
        if len(current) < 2:
            await asyncio.gather(*map(ask, spared), return_exceptions=True)
        return list({one for found in lists for one in found}) if lists else None

    async def voters(self) -> dict[str, Document]:
        """Return the voters and learners by name: {"votes", "raft", "api", "connected", "behind"}."""
        found: dict[str, Document] = (await self.request("GET", "voters", near=False))["voters"]
        return found

    async def removed_voters(self) -> list[str]:
        """Return the names of peers that were removed."""
        names: list[str] = (await self.request("GET", "voters", near=False))["removed"]
        return names

    async def add_voter(self, name: str, raft: str, api: str) -> int:
        """Add a peer that gets the log and doesn't vote yet; return its incarnation. For operators."""
        body = {"name": name, "raft": raft, "api": api}
        answer = await self.request("POST", "voters", body=body, key=new_key())
        return int(answer["incarnation"])

    async def promote_voter(self, name: str) -> None:
        """Make such a peer a voter. Raises Unavailable until it has caught up. For operators."""
        await self.request("POST", f"{path_of('voters', name)}/promote", key=new_key())

    async def move_voter(self, name: str, raft: str, api: str) -> None:
        """Change the addresses of a voter. For operators."""
        await self.request("PATCH", path_of("voters", name), body={"raft": raft, "api": api}, key=new_key())

    async def remove_voter(self, name: str) -> None:
        """Remove a voter or learner. Raises Conflict if the others would have no quorum. For operators."""
        await self.request("DELETE", path_of("voters", name), key=new_key())

    async def transfer_leadership(self, to: str | None = None) -> Document:
        """Transfer leadership to a voter, by default the one with the longest log; return {"from", "to", "took_s"}.

        For operators.
        """
        return await self.request("POST", "leader/transfer", body={"to": to})
