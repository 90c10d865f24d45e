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
from tests.harness.registry import free_ports
from zonegw.config import gateway as config
from zonegw.database import store_identity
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
    return {"X-OpenStack-Image-Size": str(len(data))}


class Reachable(Protocol):
    """A running registry: its API URLs and its certificates."""

    @property
    def urls(self) -> list[str]: ...

    def tls(self, who: str) -> TlsFiles: ...


async def until(condition: Callable[[], bool], what: str, progress: Callable[[], object] = lambda: None) -> None:
    """Wait until `condition` holds, for WAIT_S after the last change of `progress`; `what` names it in the failure."""
    loop = asyncio.get_running_loop()
    seen, look, end = None, loop.time() + 1, loop.time() + WAIT_S
    while not condition():
        if loop.time() > look:  # `progress` may cost more than what is waited for
            look = loop.time() + 1
            if (latest := progress()) != seen:
                seen, end = latest, loop.time() + WAIT_S
            assert loop.time() < end, f"not within {WAIT_S} s: {what}; seen last: {seen}"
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
        token = {"X-Auth-Token": self.tokens[user], "X-Zonegw-Attributes": "all"} if user else {}
        async with self.http.request(
            method, self.url + path, headers={**token, **(headers or {})}, **options
        ) as answer:
            yield answer

    async def status(self, method: str, path: str, **options: Any) -> int:
        async with self.ask(method, path, **options) as answer:
            await answer.read()
            return answer.status

    async def get(self, path: str, **options: Any) -> Any:
        async with self.ask("GET", path, **options) as answer:
            assert answer.status == 200, await answer.text()
            return await answer.json()

    async def create(self, *, user: str = "alice", **attributes: Any) -> dict[str, Any]:
        async with self.ask("POST", "/v2/images", user=user, json=attributes) as answer:
            assert answer.status == 201, await answer.text()
            image: dict[str, Any] = await answer.json()
            return image

    async def upload(self, image: dict[str, Any], data: bytes, **options: Any) -> None:
        """With the size of the file, as the `openstack` command sends it."""
        headers = OCTETS | size_of(data) if isinstance(data, bytes) else OCTETS
        async with self.ask("PUT", f"{image['self']}/file", data=data, headers=headers, **options) as answer:
            assert answer.status == 204, await answer.text()

    async def create_active(self, data: bytes, *, user: str = "alice", **attributes: Any) -> dict[str, Any]:
        image = await self.create(user=user, **{**FORMATS, **attributes})
        await self.upload(image, data, user=user)
        return image

    async def patch(self, image: dict[str, Any], *operations: dict[str, Any], user: str = "alice") -> int:
        headers = {"Content-Type": PATCH_TYPE}
        async with self.ask("PATCH", image["self"], json=list(operations), headers=headers, user=user) as answer:
            await answer.read()
            return answer.status

    async def rename(self, image: dict[str, Any], name: str, **options: Any) -> int:
        return await self.patch(image, {"op": "replace", "path": "/name", "value": name}, **options)

    async def data(self, image: dict[str, Any], **options: Any) -> bytes:
        async with self.ask("GET", f"{image['self']}/file", **options) as answer:
            assert answer.status in (200, 206), await answer.text()
            return await answer.read()

    async def names(self, query: str = "", **options: Any) -> list[str]:
        return [image["name"] for image in (await self.get(f"/v2/images{query}", **options))["images"]]

    async def all_pages(self, query: str, **options: Any) -> list[dict[str, Any]]:
        """The images of all pages, following their `next` links."""
        images: list[dict[str, Any]] = []
        link: str | None = f"/v2/images{query}"
        while link:
            page = await self.get(link, **options)
            images += page["images"]
            link = page.get("next")
        return images

    def known(self, image: dict[str, Any]) -> Any:
        """The image in the catalogue, as tenants see it, or None."""
        return self.gateway.db.catalogue.get(self.gateway.store.committed(), image["id"])

    async def seen(self, image: dict[str, Any], **expected: Any) -> dict[str, Any]:
        """Wait until tenants see the image with these attributes. `stores` are the zones that have its data."""
        shown: dict[str, Any] = {}

        def is_so() -> bool:
            nonlocal shown
            found = self.known(image)
            shown = {} if found is None else {**found, "stores": {location["zone"] for location in found["locations"]}}
            return found is not None and all(shown[name] == value for name, value in expected.items())

        await until(is_so, f"{image['id']} with {expected}")
        return shown

    async def gone(self, image: dict[str, Any]) -> None:
        await until(lambda: self.known(image) is None, f"{image['id']} to go")

    def parked(self) -> list[ParkedRow]:
        return list(self.gateway.db.queue.parked(self.gateway.store.read()))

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
        """Wait until no write is pending. Parked writes remain in the overlay."""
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
    """A configuration in `directory`, with a token for each of USERS.

    Without `registry` the gateway connects to `endpoint`. Without a name it is the zone's first one. `images` are TOML
    lines of [images]; `more` is TOML text that is appended; `methods` are those of [auth].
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
    """Tokens of USERS by user name. They are created once and stored in plain text."""
    path = directory / "plain-tokens"
    if not path.exists():
        made = [
            f"{user} {create_token(directory / 'tokens.json', user=user, project=project, roles=roles)}"
            for user, (project, roles) in USERS.items()
        ]
        path.write_text("\n".join(made))
    return dict(line.split() for line in path.read_text().splitlines())


@contextlib.asynccontextmanager
async def running(directory: Path, **options: Any) -> AsyncIterator[Zone]:
    """A running gateway; the arguments are those of `settings`."""
    chosen = settings(directory, **options)
    if not chosen.data_dir.exists() and options.get("registry") is None and options.get("endpoint", NOWHERE) == NOWHERE:
        seed(chosen)
    async with Gateway(chosen) as gateway, aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(WAIT_S)) as http:
        yield Zone(gateway, http, plain_tokens(directory))
        if gateway.failed.done():  # as a process, the gateway would have ended
            gateway.failed.result()


def seed_block(directory: Path, first: int, last: int, **options: Any) -> None:
    """Add an ID block, as if the registry had granted it before the link was lost."""
    chosen = settings(directory, **options)
    seed(chosen, lambda txn: IdPool(chosen.limits).add(txn, first, last, 1))


def seed(chosen: config.Config, more: Callable[[Txn], object] = lambda txn: None) -> None:
    """Make the store of a gateway that had reached the registry, which had no images, before the link was lost."""
    store = LocalStore(chosen.data_dir / "store", chosen.limits)
    with store.transaction() as txn:
        store_identity.unchanged(txn, store.directory)
        if txn.row("meta", b"feed.position") is None:
            txn.put_row("meta", b"feed.position", [1, 0])
        more(txn)
    store.close()


def queued_commands(zone: Zone) -> list[Any]:
    """The commands of the pending writes, in order."""
    gateway = zone.gateway
    queue: WriteQueue = gateway.db.queue
    return [write.command for write in queue.pending(gateway.store.read())]
