"""The zone fra publishes base images, and ams is an edge whose links can be partitioned."""

import contextlib
import random

from tests.harness.gateway import until
from tests.harness.recovery_site import FILES, recovery_site
from tests.harness.registry import until as until_true

NAME = "Debian 12"
SIZE = 100_000
SOON = {"prefetch_delay_s": 0.01, "prefetch_retry_min_s": 0.05, "deletions_look_s": 0.1, "zone_away_keep_s": 0.05}
PINS = FILES + '[cache.prefetch]\nvisibility = ["public"]\n'


class Edge:
    def __init__(self, site):
        self.registry, self.fra, self.ams, self.data = site.registry, site.fra, site.ams, {}

    async def publish(self, name=NAME, size=SIZE, **attributes):
        data = random.Random(len(self.data)).randbytes(size)
        attributes = {"name": name, "visibility": "public", "owner": "other"} | attributes
        image = await self.fra.clients.create_active(data, user="root", **attributes)
        self.data[image["id"]] = data
        await self.synced()
        return image

    async def change(self, image, **attributes):
        changes = [{"op": "add", "path": f"/{name}", "value": value} for name, value in attributes.items()]
        assert await self.fra.clients.patch(image, *changes, user="root") == 200
        await self.synced()

    async def ask(self, method, path):
        assert await self.fra.clients.status(method, path, user="root") == 204
        await self.synced()

    async def synced(self):
        def position(zone):
            return zone.role.db.catalogue.position(zone.role.store.committed())

        await self.fra.clients.drained()
        await until(lambda: position(self.ams) >= position(self.fra), "the changes to reach the edge")

    def holds(self, image):
        role, read = self.ams.role, self.ams.role.store.committed()
        known = role.db.catalogue.get(read, image["id"])
        return known is not None and role.blobs.predecessors.holds(read, known)

    async def held(self, image):
        await until(lambda: self.holds(image), f"the data of {image['name']}")
        return image

    async def registered(self, image, *zones):
        async def is_so():
            known = await client.get_image(image["id"])
            return {at["zone"] for at in known["locations"] if at["status"] == "active"} == set(zones)

        async with self.registry.cluster.client() as client:
            await until_true(is_so, 60)

    def files(self, image):
        found = []
        for file in self.ams.directory.glob("[abc]/**/" + "[0-9a-f]" * 32):
            with contextlib.suppress(OSError):
                found += [file] if file.read_bytes() == self.data[image["id"]] else []
        return found

    async def named(self, name=NAME, user="alice"):
        page = await self.ams.clients.get("/v2/images", params={"name": name}, user=user)
        return [image["id"] for image in page["images"]]

    async def boot(self, name=NAME):
        """Look the name up, show the image and download it. Returns its UUID."""
        (uuid,) = await self.named(name)
        shown = await self.ams.clients.get(f"/v2/images/{uuid}")
        assert await self.ams.clients.data(shown) == self.data[uuid]
        return uuid

    async def resolves_to(self, *images):
        async def is_so():
            return await self.named() == [image["id"] for image in images]

        await until_true(is_so, 60)

    async def partition(self):
        await self.fra.link.disable()
        await self.ams.uplink.disable()

    async def heal(self):
        await self.fra.link.enable()
        await self.ams.uplink.enable()

    def lacking(self):
        return {row["image"]: row["why"] for row in self.ams.role.copies.held.details()["lacking"]}


@contextlib.asynccontextmanager
async def edge_site(directory, *, holds=True, limits=None, **options):
    settings = SOON | (limits or {}) | {"images": f"hold_public = {str(holds).lower()}"}
    async with recovery_site(directory, options=settings, **options) as site:
        yield Edge(site)
