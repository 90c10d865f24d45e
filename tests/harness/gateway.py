"""A real gateway for tests, in this process: Images API on a free loopback port, LMDB and files on the disk.

async with running(tmp_path) as zone:            # without a registry
    image = await zone.create(name="cirros")
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, Protocol

import aiohttp

from raftreg.config import TlsFiles
from raftreg.model.feature_levels import FEATURE_LEVEL
from tests.harness.registry import Registry, free_ports
from zonegw.config import gateway as config
from zonegw.database import schema, store_identity
from zonegw.database.id_pool import IdPool
from zonegw.database.local_store import LocalStore
from zonegw.database.store import Txn
from zonegw.database.write_queue import WriteQueue
from zonegw.identity.static_tokens import create_token
from zonegw.main import Gateway
from zonegw.records import ParkedRow

WAIT_S = 60.0
PATCH_TYPE = "application/openstack-images-v2.1-json-patch"
OCTETS = {"Content-Type": "application/octet-stream"}
FORMATS = {"disk_format": "raw", "container_format": "bare"}
NOWHERE = "http://127.0.0.1:1"
# As in a cloud whose members may copy their images between zones. Glance reserves that for administrators.
COPIES_BY_MEMBERS = """
[policy]
copy_image = "role:member and project_id:%(project_id)s or role:admin"
delete_image_location = "role:member and project_id:%(project_id)s or role:admin"
tasks_api_access = "role:reader"
"""
USERS = {
    "alice": ("demo", ["member"]), "bob": ("other", ["member"]), "root": ("admin", ["admin"]),
    "nova": ("service", ["service"]),
}  # fmt: skip
# With these limits a gateway notices quickly that its link has changed or its zone is retired.
PROMPT: dict[str, Any] = {"heartbeat_interval_s": 0.05, "retry_delay_max_s": 0.1, "retired_look_s": 0.05}


def size_of(data: bytes) -> dict[str, str]:
    """Return the header that states the size of an upload."""
    return {"X-OpenStack-Image-Size": str(len(data))}


class Reachable(Protocol):
    """A running registry: its API URLs and its certificates."""

    @property
    def urls(self) -> list[str]: ...

    def tls(self, who: str) -> TlsFiles: ...


async def until(condition: Callable[[], bool], what: str, progress: Callable[[], object] = lambda: None) -> None:
    """Wait until `condition` holds. Fail WAIT_S after the last change of `progress`; `what` describes the condition."""
    loop = asyncio.get_running_loop()
    last_progress = None
    next_check = loop.time() + 1
    deadline = loop.time() + WAIT_S
    while not condition():
        if loop.time() > next_check:  # `progress` may cost more than what is waited for
            next_check = loop.time() + 1
            if (latest := progress()) != last_progress:
                last_progress = latest
                deadline = loop.time() + WAIT_S
            assert loop.time() < deadline, f"not within {WAIT_S} s: {what}; seen last: {last_progress}"
        await asyncio.sleep(0.01)


class Zone:
    """A running gateway and its clients, one for each of USERS."""

    def __init__(self, gateway: Gateway, http: aiohttp.ClientSession, tokens: dict[str, str]) -> None:
        self.gateway = gateway
        self.http = http
        self.tokens = tokens
        host, port = gateway.address
        self.url = f"http://{host}:{port}"

    @contextlib.asynccontextmanager
    async def ask(
        self,
        method: str,
        path: str,
        *,
        user: str | None = "alice",
        headers: dict[str, str] | None = None,
        **options: Any,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Send a request to the gateway, and yield the response. With `user=None`, it has no token."""
        token = {"X-Auth-Token": self.tokens[user], "X-Zonegw-Attributes": "all"} if user else {}
        async with self.http.request(
            method, self.url + path, headers={**token, **(headers or {})}, **options
        ) as response:
            yield response

    async def status(self, method: str, path: str, **options: Any) -> int:
        """Send a request, and return the status code of the response."""
        async with self.ask(method, path, **options) as response:
            await response.read()
            return response.status

    async def get(self, path: str, **options: Any) -> Any:
        """Send a GET request, assert status 200, and return the decoded JSON."""
        async with self.ask("GET", path, **options) as response:
            assert response.status == 200, await response.text()
            return await response.json()

    async def create(self, *, user: str = "alice", **attributes: Any) -> dict[str, Any]:
        """Create an image without data, and return it."""
        async with self.ask("POST", "/v2/images", user=user, json=attributes) as response:
            assert response.status == 201, await response.text()
            image: dict[str, Any] = await response.json()
            return image

    async def upload(self, image: dict[str, Any], data: bytes, **options: Any) -> None:
        """Upload an image's data. Bytes are sent with their size in a header, as the `openstack` command does."""
        headers = OCTETS | size_of(data) if isinstance(data, bytes) else OCTETS
        async with self.ask("PUT", f"{image['self']}/file", data=data, headers=headers, **options) as response:
            assert response.status == 204, await response.text()

    async def create_active(self, data: bytes, *, user: str = "alice", **attributes: Any) -> dict[str, Any]:
        """Create an image and upload its data. Return the image as it was before the upload."""
        image = await self.create(user=user, **{**FORMATS, **attributes})
        await self.upload(image, data, user=user)
        return image

    async def patch(self, image: dict[str, Any], *operations: dict[str, Any], user: str = "alice") -> int:
        """Send JSON Patch operations for an image, and return the status code."""
        headers = {"Content-Type": PATCH_TYPE}
        async with self.ask("PATCH", image["self"], json=list(operations), headers=headers, user=user) as response:
            await response.read()
            return response.status

    async def rename(self, image: dict[str, Any], name: str, **options: Any) -> int:
        return await self.patch(image, {"op": "replace", "path": "/name", "value": name}, **options)

    async def data(self, image: dict[str, Any], **options: Any) -> bytes:
        """Download an image's data."""
        async with self.ask("GET", f"{image['self']}/file", **options) as response:
            assert response.status in (200, 206), await response.text()
            return await response.read()

    async def names(self, query: str = "", **options: Any) -> list[str]:
        """Return the names of the images on the first page of a list. `query` begins with "?"."""
        return [image["name"] for image in (await self.get(f"/v2/images{query}", **options))["images"]]

    async def all_pages(self, query: str, **options: Any) -> list[dict[str, Any]]:
        """Return the images of all pages of a list, following the `next` links."""
        images: list[dict[str, Any]] = []
        link: str | None = f"/v2/images{query}"
        while link:
            page = await self.get(link, **options)
            images += page["images"]
            link = page.get("next")
        return images

    def known(self, image: dict[str, Any]) -> Any:
        """Return the catalogue's committed record of the image, or None."""
        return self.gateway.db.catalogue.get(self.gateway.store.committed(), image["id"])

    async def seen(self, image: dict[str, Any], **expected: Any) -> dict[str, Any]:
        """Wait until the catalogue has the image with these fields, and return it.

        `stores` are its locations' zones.
        """
        shown: dict[str, Any] = {}

        def matches() -> bool:
            nonlocal shown
            record = self.known(image)
            shown = (
                {} if record is None else {**record, "stores": {location["zone"] for location in record["locations"]}}
            )
            return record is not None and all(shown[name] == value for name, value in expected.items())

        await until(matches, f"{image['id']} with {expected}")
        return shown

    async def gone(self, image: dict[str, Any]) -> None:
        """Wait until the image has left the catalogue."""
        await until(lambda: self.known(image) is None, f"{image['id']} to go")

    def parked(self) -> list[ParkedRow]:
        """Return the parked writes, which form the gateway's dead-letter queue."""
        return list(self.gateway.db.queue.parked(self.gateway.store.read()))

    def visibly_parked(self) -> list[ParkedRow]:
        """Return the parked writes that are committed, so that clients see their effect."""
        return list(self.gateway.db.queue.parked(self.gateway.store.committed()))

    async def close(self) -> None:
        """Stop listening, as if the gateway were gone for clients and other zones."""
        for runner in self.gateway.listeners.runners:
            await runner.cleanup()

    async def wait_degraded(self) -> None:
        """Wait until the gateway has noticed that it cannot reach the registry."""
        await until(lambda: self.gateway.status.state == "degraded", "the link to count as down")

    async def drained(self) -> None:
        """Wait until no write is pending and the catalogue contains the drained ones."""
        gateway = self.gateway
        await self.drained_but_parked()
        await until(lambda: gateway.store.committed().count("overlay") == 0, "an empty overlay")

    async def drained_but_parked(self) -> None:
        """Wait until the gateway is online and no write is pending. Parked writes remain in the overlay."""
        gateway = self.gateway

        def reached() -> tuple[object, ...]:
            status = gateway.status.document()
            return status["state"], status["acked_sequence"], status["feed_position"], status["errors"]

        await until(lambda: gateway.status.state == "online", "online", reached)
        await until(lambda: gateway.db.queue.depth(gateway.store.read()) == 0, "an empty queue", reached)
        await gateway.store.durable()  # clients and the status see only what is committed


def settings(
    directory: Path,
    *,
    zone: str = "fra",
    gateway: str | None = None,
    registry: Reachable | None = None,
    endpoint: str = NOWHERE,
    tenants: list[str] | None = None,
    learns: bool = False,
    images: str = "",
    more: str = "",
    methods: tuple[str, ...] = ("tokens",),
    **limits: Any,
) -> config.Config:
    """Write a gateway's configuration and a token for each of USERS to `directory`. Return the loaded configuration.

    Without `registry`, the gateway connects to `endpoint`. Its default name is ZONE-1. `images` are TOML lines of
    [images], `more` is TOML that is appended, and `methods` are those of [auth].
    """
    directory.mkdir(parents=True, exist_ok=True)
    gateway = gateway or f"{zone}-1"
    tls: dict[str, str] | None = None
    interzone: dict[str, Any] = {}
    if registry is not None:
        files = registry.tls(gateway)
        tls = {"ca": str(files.ca), "cert": str(files.cert), "key": str(files.key)}
        address = f"127.0.0.1:{free_ports(1)[0]}"
        interzone = {"interzone_listen": address, "advertise": f"https://{address}"}
    text = config.render(
        zone=zone, gateway=gateway, data_dir="data", listen="127.0.0.1:0", tls=tls, tokens_file="tokens.json",
        endpoints=registry.urls if registry else [endpoint], limits=limits or None, tenants=tenants, **interzone,
    )  # fmt: skip
    text = text.replace("[images]", f"[images]\n{images}").replace('["tokens"]', str(list(methods)))
    text = text.replace("[registry]", "[registry]\nlearn_tenants = true") if learns else text
    policy = "" if "[policy]" in more else COPIES_BY_MEMBERS
    (directory / "zonegw.toml").write_text(f"{text}\n{policy}{more}")
    plain_tokens(directory)
    return config.load(directory / "zonegw.toml")


def plain_tokens(directory: Path) -> dict[str, str]:
    """Return the tokens of USERS by user name. The first call creates them, and stores them in plain text."""
    path = directory / "plain-tokens"
    if not path.exists():
        lines = [
            f"{user} {create_token(directory / 'tokens.json', user=user, project=project, roles=roles)}"
            for user, (project, roles) in USERS.items()
        ]
        path.write_text("\n".join(lines))
    return dict(line.split() for line in path.read_text().splitlines())


@contextlib.asynccontextmanager
async def running(directory: Path, **options: Any) -> AsyncIterator[Zone]:
    """Run a gateway during the block, and yield its `Zone`. `options` are the arguments of `settings`."""
    configuration = settings(directory, **options)
    await add_zone(**options)
    if (
        not configuration.data_dir.exists()
        and options.get("registry") is None
        and options.get("endpoint", NOWHERE) == NOWHERE
    ):
        seed(configuration)
    async with Gateway(configuration) as gateway, aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(WAIT_S)) as http:
        yield Zone(gateway, http, plain_tokens(directory))
        if gateway.failed.done():  # as a process, the gateway would have ended
            gateway.failed.result()


async def add_zone(*, registry: Reachable | None = None, zone: str = "fra", **_options: Any) -> None:
    """Add the zone that the arguments of `settings` name, if they have a whole `Registry`."""
    if isinstance(registry, Registry):
        await registry.add_zones(zone)


def seed_block(directory: Path, first: int, last: int, **options: Any) -> None:
    """Give a stopped gateway an ID block, as if the registry had granted it before the link was lost."""
    configuration = settings(directory, **options)
    seed(configuration, lambda txn: IdPool(configuration.limits).add(txn, first, last, 1))


def seed(configuration: config.Config, more: Callable[[Txn], object] = lambda txn: None) -> None:
    """Prepare a gateway's database as if it had once reached an empty registry. `more` runs in the same transaction."""
    store = LocalStore(configuration.data_dir / "store", configuration.limits)
    with store.transaction() as txn:
        store_identity.unchanged(txn, store.directory)
        if txn.row(schema.FEED_POSITION) is None:
            txn.put_row("meta", b"feed.position", [1, 0])
            txn.set_row(schema.FEATURE_LEVEL, FEATURE_LEVEL)
        more(txn)
    store.close()


def queued_commands(zone: Zone) -> list[Any]:
    """Return the commands of the pending writes, in order."""
    gateway = zone.gateway
    queue: WriteQueue = gateway.db.queue
    return [write.command for write in queue.pending(gateway.store.read())]
