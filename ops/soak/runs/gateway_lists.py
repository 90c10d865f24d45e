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

IMAGES = 1_000_000
SMALL = 10_000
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

    async def list_images(self, query: str, user: str) -> list[dict[str, Any]]:
        headers = {"X-Auth-Token": self.tokens[user]}
        async with self.http.get(f"{self.url}/v2/images?{query}", headers=headers) as response:
            response.raise_for_status()
            images: list[dict[str, Any]] = (await response.json())["images"]
            return images

    def marker(self) -> str:
        return f"&marker={self.chance.choice(self.uuids)}"


def _sorted_page(sort: str, direction: str = "desc") -> Query:
    """Return a query for a page in this order, from a random position."""
    return lambda side: f"limit={PAGE}&sort_key={sort}&sort_dir={direction}{side.marker()}"


def _first_page(more: str = "") -> Query:
    return lambda side: f"limit={PAGE}{more}"


QUERIES: dict[str, tuple[str, Query]] = {
    "first page": ("tenant", _first_page()),
    "page of own": ("tenant", _first_page("&visibility=private")),
    "page of public": ("tenant", _first_page("&visibility=public")),
    "page of public by name": ("tenant", _first_page("&visibility=public&sort_key=name&sort_dir=asc")),
    "page of public of a format": ("tenant", _first_page("&visibility=public&disk_format=raw")),
    "page of a name": ("tenant", _first_page("&name=backup%20of%20server%2017%20of%20project%2017")),
    "page by two keys": ("tenant", _first_page("&sort=created_at:desc,name:asc")),
    "page of a size and status": ("tenant", _first_page("&size_min=1000&status=queued")),
    "page of a property": ("tenant", _first_page("&os_distro=debian")),
    "first page of all": ("admin", _first_page()),
    "page of an owner": ("admin", lambda side: f"limit={PAGE}&owner={owner(side.chance.randrange(400))}"),
    "page of a home zone": ("admin", _first_page(f"&os_glance_home_zone={ZONES[3]}")),
    **{f"page by {key}": ("admin", _sorted_page(key)) for key in SORT_CODES},
    "page by name, ascending": ("admin", _sorted_page("name", "asc")),
}


async def run(images: int = IMAGES) -> Outcome:
    """Compare lists among `images` images with those among SMALL. The first run fills the catalogues."""
    outcome = Outcome("gateway-lists", {"images": images, "beside": SMALL})
    async with contextlib.AsyncExitStack() as stack:
        (small, _), (large, process) = [await stack.enter_async_context(_serving(count)) for count in (SMALL, images)]
        for side in (small, large):
            side.uuids = await _read_through(side)
        requests = {name: partial(_list, user=user, query=query) for name, (user, query) in QUERIES.items()}
        await compare(small, large, requests, outcome)
        memory = anonymous_bytes(process)
        outcome.figures["memory_mib"] = memory >> 20
        outcome.require(memory <= MEMORY_MAX_BYTES, f"the gateway took more than {MEMORY_MAX_BYTES // 10**6} MB")
    return outcome


async def _list(side: Served, *, user: str, query: Query) -> None:
    await side.list_images(query(side), user)


async def _read_through(side: Served) -> list[str]:
    """Read all images once, which touches every page of the database. Return the UUIDs of some of them."""
    uuids: list[str] = []
    marker = ""
    while page := await side.list_images(f"limit=1000&sort_key=id&sort_dir=asc{marker}", "admin"):
        marker = f"&marker={page[-1]['id']}"
        uuids += [image["id"] for image in page[:: max(1, len(page) // 5)]]
    return uuids


# -- a gateway with a full catalogue ------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def _serving(count: int) -> AsyncIterator[tuple[Served, Process]]:
    base = await asyncio.to_thread(made_once, f"gateway-with-{count}", lambda base: _create_gateway(base, count))
    tokens = {name: (base / f"{name}.token").read_text() for name in ("tenant", "admin")}
    with servers.gateway(base, tokens_file="tokens.json") as (url, process):
        async with aiohttp.ClientSession() as http:
            yield Served(count, url=url, tokens=tokens, http=http), process


def _create_gateway(base: Path, count: int) -> None:
    """Create a gateway's directory whose catalogue holds `count` images."""
    for user, project, roles in (("tenant", owner(17), ["member"]), ("admin", "admin", ["admin"])):
        token = create_token(base / "tokens.json", user=user, project=project, roles=roles)
        (base / f"{user}.token").write_text(token)
    servers.write_config(base, "127.0.0.1:1", tokens_file="tokens.json")
    _fill(base, count)


def _fill(base: Path, count: int) -> None:
    chosen = config.load(base / servers.CONFIG)
    store = LocalStore(chosen.data_dir / "store", chosen.limits)
    catalogue = Catalogue()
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
    """Return an image as the registry sends it. The UUID follows from the number."""
    given = image(number)
    attributes = DEFAULTS | given.pop("attributes")
    at = _BEGAN_US + number * 1_000_000
    return {
        **attributes, **given, "uuid": str(uuid.uuid5(uuid.NAMESPACE_OID, str(number))),
        "number": number, "version": 1, "revision": number, "created_at": at, "updated_at": at, "locations": [],
        "members": {}, "attribute_versions": {},
    }  # fmt: skip
