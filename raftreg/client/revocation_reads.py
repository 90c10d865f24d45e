"""Reads certificate revocations from one peer, and transfers only what differs from the caller's `RevocationList`.

The caller sends the digest of its list. If the peer's list differs, the peer responds with the digests of its buckets,
and the caller requests the buckets that differ.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import NamedTuple, TypeVar

import msgspec

from raftreg import errors
from raftreg.client.requests import Document
from raftreg.credentials.revocations import BUCKETS, Revocation, RevocationList
from raftreg.state import limits

PAGE_MAX = 1024
"""The most revocations that one poll takes from a peer. It bounds the signatures that a compromised peer can have
verified.
"""
# Buckets differ in size, so a page is planned for fewer revocations than it may have.
_PAGE_PLANNED = PAGE_MAX * 3 // 4

Get = Callable[[Mapping[str, str]], Awaitable[Document]]
"""A function that sends `GET revocations` with the given query parameters, and returns the response."""


class RevocationNews(NamedTuple):
    """What one peer has reported in a poll of revocations."""

    revocations: list[Revocation]
    """Revocations that the caller may lack, unverified. If it lacks very many, these are only some of them."""
    has_known: bool
    """True if the peer has shown that it has all of the caller's revocations."""


class _Listing(msgspec.Struct):
    revocations: list[Revocation]


class _Summary(msgspec.Struct):
    count: int
    digests: list[str] | None
    """The digest of each bucket; None if the peer's list equals the caller's."""


_Response = TypeVar("_Response", _Listing, _Summary)


async def read_all(get: Get) -> list[Revocation]:
    """Return a peer's whole list of revocations."""
    return (await _request(get, {}, _Listing)).revocations[: limits.REVOKED_NAMES_MAX]


async def read_news(known: RevocationList, get: Get) -> RevocationNews:
    """Return up to a page of a peer's revocations, from the buckets in which its list differs from `known`."""
    summary = await _request(get, {"known": known.digest()}, _Summary)
    differing = _differing_buckets(known, summary)
    if not differing:
        return RevocationNews([], has_known=True)
    # By a random choice, several peers supply different buckets, and no bucket that stays different blocks the others.
    random.shuffle(differing)
    page = await _read_buckets(get, differing[: _buckets_per_page(summary.count)])
    return RevocationNews(page[:PAGE_MAX], has_known=False)


async def find_lacking(known: RevocationList, get: Get) -> list[Revocation]:
    """Return the `known` revocations that a peer lacks."""
    summary = await _request(get, {"known": known.digest()}, _Summary)
    differing = [number for number in _differing_buckets(known, summary) if known.bucket(number)]
    step = _buckets_per_page(summary.count)
    lacking = []
    for first in range(0, len(differing), step):
        buckets = differing[first : first + step]
        own = [revocation for number in buckets for revocation in known.bucket(number)]
        lacking += _not_in(await _read_buckets(get, buckets), own)
    return lacking


async def _request(get: Get, query: Mapping[str, str], form: type[_Response]) -> _Response:
    try:
        return msgspec.convert(await get(query), form)
    except msgspec.ValidationError as error:
        raise errors.InternalError(f"the list of revocations can't be decoded: {error}") from None


async def _read_buckets(get: Get, buckets: list[int]) -> list[Revocation]:
    return (await _request(get, {"buckets": ",".join(map(str, buckets))}, _Listing)).revocations


def _differing_buckets(known: RevocationList, summary: _Summary) -> list[int]:
    if summary.digests is None:
        return []
    if len(summary.digests) != BUCKETS:
        raise errors.InternalError(f"the list of revocations has {len(summary.digests)} buckets, not {BUCKETS}")
    return known.differing_buckets(summary.digests)


def _buckets_per_page(count: int) -> int:
    """Return how many buckets of a list of `count` revocations fit into one page."""
    return BUCKETS if count <= PAGE_MAX else max(1, BUCKETS * _PAGE_PLANNED // count)


def _not_in(listed: Iterable[Revocation], own: Iterable[Revocation]) -> list[Revocation]:
    """Return those of the `own` revocations that revoke more than the `listed` ones do."""
    until = {(revocation.role, revocation.name): revocation.issued_until for revocation in listed}
    return [
        revocation for revocation in own if until.get((revocation.role, revocation.name), 0) < revocation.issued_until
    ]
