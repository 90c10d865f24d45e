"""Requests about the registry itself: status, compaction, feature level, certificates and voters."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, TypedDict, TypeVar, cast

import msgspec

from raftreg import errors
from raftreg.client import revocation_reads
from raftreg.client.endpoints import Endpoint
from raftreg.client.requests import Attempt, Document, Requests, new_key, path_of, query_of
from raftreg.client.revocation_reads import RevocationNews
from raftreg.client.status import LevelStatus, MemberStatus, PeerStatus
from raftreg.credentials.revocations import Revocation, RevocationList
from raftreg.protocol import wire
from raftreg.state.schema import (
    CertificatesRevoked,
)
from raftreg.wan.connector import address_of
from raftreg.wan.resolver import shared_resolver

# Deadline for one peer's revocations, and thus the longest delay that a compromised, slow peer can cause. The most
# revocations that one poll reads need nearly this time on the slowest link.
_REVOCATIONS_MAX_S = 30.0

_Read = TypeVar("_Read")

LeadershipTransfer = TypedDict("LeadershipTransfer", {"from": str, "to": str, "took_s": float})


class ClusterRequests(Requests):
    """The methods of `Client` that inspect and administer the registry's cluster."""

    async def status(self) -> PeerStatus:
        """Return the status document of one peer, which describes the cluster and that peer."""
        return cast(PeerStatus, await self.request("GET", "status"))

    async def peer_status(
        self, deadline_s: float = 2.0, *, also: Sequence[str] = ()
    ) -> dict[str, PeerStatus | errors.RegistryError]:
        """Return each peer's status document, or the error of its request, by URL. `also` lists further URLs to query.

        Endpoints are omitted as in `each`.
        """
        responses = await self.each("GET", "status", deadline_s=deadline_s, also=also)
        return cast(dict[str, PeerStatus | errors.RegistryError], responses)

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

        A peer with several URLs appears once. An endpoint that does not respond is omitted if it is known not to be a
        voter's: it may belong to a removed peer. `also` lists further URLs to query.
        """

        async def ask(endpoint: Endpoint) -> Document | errors.RegistryError:
            data = None if body is None else wire.encode(body, as_msgpack=True)
            content_type = {} if body is None else {"Content-Type": wire.MSGPACK}
            headers = {**self.headers, **content_type}
            attempt = Attempt(method, f"{wire.PREFIX}/{path}", query_of(params), data, headers, is_single=True)
            host, _ = address_of(endpoint.url)
            if self._is_adaptive and host:
                await shared_resolver().prepare(host)
            try:
                return await self.once(attempt, endpoint, deadline_s)
            except errors.RegistryError as error:
                return error

        await self._await_revocations()
        responses: dict[str, Document | errors.RegistryError] = {}
        additional = [Endpoint(url) for url in also]
        # A response may add voters to the endpoints, or remove some.
        while new := [endpoint for endpoint in (*self.endpoints, *additional) if endpoint.url not in responses]:
            results = await asyncio.gather(*(ask(endpoint) for endpoint in new))
            responses |= {endpoint.url: answer for endpoint, answer in zip(new, results, strict=True)}
        expected = [*self.endpoints.voters(), *additional]
        asked = [*self.endpoints, *additional]
        silent = [endpoint for endpoint in asked if isinstance(responses[endpoint.url], errors.Indefinite)]
        # A peer may have several URLs. Report the first that responds, or else the last that the registry named.
        responding = [endpoint for endpoint in asked if endpoint not in silent]
        chosen = {endpoint.name or endpoint.url: endpoint for endpoint in (*silent, *responding[::-1])}
        return {
            endpoint.url: responses[endpoint.url]
            for endpoint in asked
            if endpoint in chosen.values() and (endpoint in expected or endpoint not in silent)
        }

    async def compact(
        self,
        *,
        floor: int | None = None,
        age_s: int | None = None,
        progress: Callable[[int, int], None] = lambda _floor, _most: None,
    ) -> int:
        """Remove the changefeed's changes below revision `floor`, or older than `age_s`. For operators.

        Returns the new floor, which is the lowest revision kept. `progress` is called with the floor reached so far,
        and the highest possible one.
        """
        while True:
            # One request does as much as its deadline permits; the next one continues.
            ok = await self.request("POST", "compact", body={"floor": floor, "age_s": age_s}, safe=True)
            progress(ok["floor"], floor or ok["revision"])
            if not ok["more"]:
                return int(ok["floor"])

    async def raise_level(self, to: int | None = None) -> int:
        """Raise the feature level, by default to the highest that voters support; return the level in force.

        Raises LevelHeldBack if a peer or gateway does not support that level. For operators.
        """
        while True:
            # One request does as much as its deadline permits; the next one continues.
            ok = await self.request("POST", "level/raise", body={"level": to}, safe=True)
            if not ok["more"]:
                return int(ok["level"])

    async def hold_level(self, held: bool = True) -> LevelStatus:
        """Keep the feature level from rising by itself, or allow that again; return the levels. For operators."""
        return cast(LevelStatus, await self.request("PUT", "level/hold", body={"held": held}, safe=True))

    async def renewed_certificate(self) -> bytes:
        """Return a renewal of this client's certificate, for `raftreg.credentials.holder.CertificateHolder.renew`."""
        return str((await self.request("POST", "renewal", safe=True)).get("certificate")).encode()

    async def revoke(self, revocation: Revocation) -> CertificatesRevoked:
        """Revoke the certificates that `revocation` covers. If they belong to a gateway, its session is fenced."""
        answer = await self.request("POST", "revocations", body=msgspec.structs.asdict(revocation), key=new_key())
        if self._revocations is not None:
            self._revocations.add([revocation])
        return cast(CertificatesRevoked, answer)

    async def revocations(self) -> list[Revocation]:
        """Return the latest revocation of each role and name."""
        return msgspec.convert((await self.request("GET", "revocations"))["revocations"], list[Revocation])

    async def revocations_of_all(self, deadline_s: float, *, spare_leader: bool = False) -> list[Revocation] | None:
        """Return the union of the revocation lists of all endpoints, or None if none responds. This needs no quorum.

        A compromised peer can report false voters, or use their names. So the configured endpoints are queried
        whichever voters were reported, and no response can exclude another. With `spare_leader`, the leader is skipped
        if two other configured endpoints respond with a current state, since one compromised peer can't supply both
        lists.
        """
        lists = await self._read_from_all(revocation_reads.read_all, deadline_s, spare_leader)
        return list({revocation for revocations in lists for revocation in revocations}) if lists else None

    async def poll_revocations(
        self, known: RevocationList, deadline_s: float, *, spare_leader: bool = False
    ) -> list[RevocationNews]:
        """Compare the `known` revocations with those of all endpoints, and return the news of each that responds.

        The endpoints are those of `revocations_of_all`. While the lists are equal, the traffic doesn't depend on their
        length. The revocations in the result are not verified.
        """
        return await self._read_from_all(partial(revocation_reads.read_news, known), deadline_s, spare_leader)

    async def lacking_revocations(self, known: RevocationList) -> list[Revocation]:
        """Return the `known` revocations that the registry lacks, as after a restore."""
        return await revocation_reads.find_lacking(
            known, lambda query: self.request("GET", "revocations", params=query)
        )

    async def _read_from_all(
        self, read: Callable[[revocation_reads.Get], Awaitable[_Read]], deadline_s: float, spare_leader: bool
    ) -> list[_Read]:
        """Call `read` for each endpoint that `revocations_of_all` describes, and return the results of the calls that
        succeed.
        """
        urls = dict.fromkeys([*self._configured, *(endpoint.url for endpoint in self.endpoints)])
        results: list[_Read] = []
        current: set[str] = set()

        async def ask(url: str) -> None:
            deadline = time.monotonic() + max(deadline_s, _REVOCATIONS_MAX_S)
            attempts: list[Attempt] = []

            async def get(query: Mapping[str, str]) -> Document:
                stale = [("consistency", "stale"), *query.items()]
                attempt = Attempt("GET", f"{wire.PREFIX}/revocations", stale, None, dict(self.headers), is_single=True)
                if self._is_adaptive:
                    attempt.deadline = deadline
                attempts.append(attempt)
                return await self.once(attempt, Endpoint(url), deadline_s)

            results.append(await read(get))
            headers = attempts[0].answered
            if url in self._configured and float(headers[wire.HEADER_STALENESS]) <= deadline_s:
                current.add(headers[wire.HEADER_PEER])

        leader = self.endpoints.leader if spare_leader else None
        spared = [endpoint.url for endpoint in self.endpoints if leader is not None and endpoint.name == leader]
        await asyncio.gather(*(ask(url) for url in urls if url not in spared), return_exceptions=True)
        if len(current) < 2:
            await asyncio.gather(*map(ask, spared), return_exceptions=True)
        return results

    async def voters(self) -> dict[str, MemberStatus]:
        """Return the voters and learners by name."""
        found: dict[str, MemberStatus] = (await self.request("GET", "voters", near=False))["voters"]
        return found

    async def removed_voters(self) -> list[str]:
        """Return the names of the last 256 peers that were removed, even if a new peer has reused a name since."""
        names: list[str] = (await self.request("GET", "voters", near=False))["removed"]
        return names

    async def add_voter(self, name: str, raft: str, api: str) -> int:
        """Add a peer as a learner, which receives the log but doesn't vote yet. For operators.

        Returns its incarnation, a number that distinguishes machines that have used the same peer name.
        """
        body = {"name": name, "raft": raft, "api": api}
        answer = await self.request("POST", "voters", body=body, key=new_key())
        return int(answer["incarnation"])

    async def promote_voter(self, name: str) -> None:
        """Promote a learner to a voter. Raises Unavailable until it has caught up. For operators."""
        await self.request("POST", f"{path_of('voters', name)}/promote", key=new_key())

    async def move_voter(self, name: str, raft: str, api: str) -> None:
        """Change the addresses of a voter. For operators."""
        await self.request("PATCH", path_of("voters", name), body={"raft": raft, "api": api}, key=new_key())

    async def remove_voter(self, name: str) -> None:
        """Remove a voter or learner. Raises Conflict if the others would have no quorum. For operators."""
        await self.request("DELETE", path_of("voters", name), key=new_key())

    async def transfer_leadership(self, to: str | None = None) -> LeadershipTransfer:
        """Transfer leadership to the voter `to`, and return {"from", "to", "took_s"}. For operators.

        The default is a healthy voter with the longest log.
        """
        return cast(LeadershipTransfer, await self.request("POST", "leader/transfer", body={"to": to}))
