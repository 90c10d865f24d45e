"""`gateway-lists`: the latency of lists at a gateway with N images (a million), compared with 10,000 images.

The catalogues are filled once, with the gateway's own code. Two gateways without a registry serve them over HTTP, to a
tenant and to an administrator.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
import uuid
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, cast

import aiohttp

from chaos.cluster.processes import Process
from ops.soak import servers
from ops.soak.comparison import Side, compare
from ops.soak.images import ZONES, image, made_once, owner
from ops.soak.outcome import Outcome
from ops.soak.watch import anonymous_bytes
from raftreg.state.validators.image_rules import DEFAULTS
from zonegw.config import gateway as config
from zonegw.database.catalogue import Catalogue
from zonegw.database.listing import SORT_CODES
from zonegw.database.local_store import LocalStore
from zonegw.identity.static_tokens import create_token
from zonegw.records import Image

IMAGES, SMALL = 1_000_000, 10_000
PAGE = 20
MEMORY_MAX_BYTES = 300_000_000
_BATCH = 2000
_BEGAN_US = 1_700_000_000_000_000

Query = Callable[["Served"], str]


@dataclass
class Served(Side):
    """One of the two gateways."""

    url: str = ""
    tokens: dict[str, str] = field(default_factory=dict)
    http: aiohttp.ClientSession = field(default_factory=aiohttp.ClientSession)

    async def ask(self, query: str, user: str) -> list[dict[str, Any]]:
        headers = {"X-Auth-Token": self.tokens[user]}
        async with self.http.get(f"{self.url}/v2/images?{query}", headers=headers) as answer:
            answer.raise_for_status()
            images: list[dict[str, Any]] = (await answer.json())["images"]
            return images

    def marker(self) -> str:
        return f"&marker={self.chance.choice(self.uuids)}"


def _by(sort: str, direction: str = "desc") -> Query:
    """A page in this order, from a random position."""
    return lambda side: f"limit={PAGE}&sort_key={sort}&sort_dir={direction}{side.marker()}"


def _first(more: str = "") -> Query:
    return lambda side: f"limit={PAGE}{more}"


ASKED: dict[str, tuple[str, Query]] = {
    "first page": ("tenant", _first()),
    "page of own": ("tenant", _first("&visibility=private")),
    "page of public": ("tenant", _first("&visibility=public")),
    "page of public by name": ("tenant", _first("&visibility=public&sort_key=name&sort_dir=asc")),
    "page of public of a format": ("tenant", _first("&visibility=public&disk_format=raw")),
    "page of a name": ("tenant", _first("&name=backup%20of%20server%2017%20of%20project%2017")),
    "page by two keys": ("tenant", _first("&sort=created_at:desc,name:asc")),
    "page of a size and status": ("tenant", _first("&size_min=1000&status=queued")),
    "page of a property": ("tenant", _first("&os_distro=debian")),
    "first page of all": ("admin", _first()),
    "page of an owner": ("admin", lambda side: f"limit={PAGE}&owner={owner(side.chance.randrange(400))}"),
    "page of a home zone": ("admin", _first(f"&os_glance_home_zone={ZONES[3]}")),
    **{f"page by {key}": ("admin", _by(key)) for key in SORT_CODES},
    "page by name, ascending": ("admin", _by("name", "asc")),
}


async def run(images: int = IMAGES) -> Outcome:
    """The whole run; fills the catalogues if necessary."""
    outcome = Outcome("gateway-lists", {"images": images, "beside": SMALL})
    async with contextlib.AsyncExitStack() as stack:
        (small, _), (large, process) = [await stack.enter_async_context(_serving(count)) for count in (SMALL, images)]
        for side in (small, large):
            side.uuids = await _read_through(side)
        requests = {name: partial(_list, user=user, query=query) for name, (user, query) in ASKED.items()}
        await compare(small, large, requests, outcome)
        memory = anonymous_bytes(process)
        outcome.figures["memory_mib"] = memory >> 20
        outcome.require(memory <= MEMORY_MAX_BYTES, f"the gateway took more than {MEMORY_MAX_BYTES // 10**6} MB")
    return outcome


async def _list(side: Served, *, user: str, query: Query) -> None:
    await side.ask(query(side), user)


async def _read_through(side: Served) -> list[str]:
    """Read all images once, which touches every page of the database. Returns the UUIDs of some of them."""
    some: list[str] = []
    marker = ""
    while page := await side.ask(f"limit=1000&sort_key=id&sort_dir=asc{marker}", "admin"):
        marker = f"&marker={page[-1]['id']}"
        some += [image["id"] for image in page[:: max(1, len(page) // 5)]]
    return some


# -- a gateway with a full catalogue ------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def _serving(count: int) -> AsyncIterator[tuple[Served, Process]]:
    base = await asyncio.to_thread(made_once, f"gateway-with-{count}", lambda base: _make(base, count))
    tokens = {name: (base / f"{name}.token").read_text() for name in ("tenant", "admin")}
    with servers.gateway(base, tokens_file="tokens.json") as (url, process):
        async with aiohttp.ClientSession() as http:
            yield Served(count, url=url, tokens=tokens, http=http), process


def _make(base: Path, count: int) -> None:
    """A gateway's directory whose catalogue holds `count` images."""
    for user, project, roles in (("tenant", owner(17), ["member"]), ("admin", "admin", ["admin"])):
        token = create_token(base / "tokens.json", user=user, project=project, roles=roles)
        (base / f"{user}.token").write_text(token)
    servers.write_config(base, "127.0.0.1:1", tokens_file="tokens.json")
    _fill(base, count)


def _fill(base: Path, count: int) -> None:
    chosen = config.load(base / servers.CONFIG)
    store, catalogue = LocalStore(chosen.data_dir / "store", chosen.limits), Catalogue()
    began = time.monotonic()
    try:
        with store.transaction() as txn:
            catalogue.advance(txn, (1, count))
        for first in range(1, count + 1, _BATCH):
            with store.transaction() as txn:
                for number in range(first, min(first + _BATCH, count + 1)):
                    catalogue.put_bootstrapped(txn, cast("Image", _registered(number)))
    finally:
        store.close()
    print(f"{count} images in the catalogue after {time.monotonic() - began:.0f} s", flush=True)


def _registered(number: int) -> dict[str, Any]:
    """An image as the registry sends it. The UUID follows from the number."""
    given = image(number)
    attributes = DEFAULTS | given.pop("attributes")
    at = _BEGAN_US + number * 1_000_000
    return {
        **attributes, **given, "uuid": str(uuid.uuid5(uuid.NAMESPACE_OID, str(number))),
        "number": number, "version": 1, "revision": number, "created_at": at, "updated_at": at, "locations": [],
        "members": {}, "attribute_versions": {},
    }  # fmt: skip
