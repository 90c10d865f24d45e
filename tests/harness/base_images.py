"""Two zones for tests of base images: fra publishes them, and ams is an edge whose links can be partitioned."""

import contextlib
import random

from tests.harness.gateway import until
from tests.harness.recovery_site import FILES, recovery_site
from tests.harness.registry import until as until_true
from zonegw.database.store import unpack

NAME = "Debian 12"
SIZE = 100_000
SOON = {"prefetch_delay_s": 0.01, "prefetch_retry_min_s": 0.05, "deletions_look_s": 0.1, "zone_away_keep_s": 0.05}
PINS = FILES + '[cache.prefetch]\nvisibility = ["public"]\n'


class Edge:
    """Publishes and changes images in fra, and shows what the edge zone ams has of them."""

    def __init__(self, site):
        self.registry = site.registry
        self.fra = site.fra
        self.ams = site.ams
        self.data = {}
        self.is_disconnected = False

    async def publish(self, name=NAME, size=SIZE, **attributes):
        """Upload a public image with random data in fra, wait as `synced` does, and return the image."""
        data = random.Random(len(self.data)).randbytes(size)
        attributes = {"name": name, "visibility": "public", "owner": "other"} | attributes
        image = await self.fra.clients.create_active(data, user="root", **attributes)
        self.data[image["id"]] = data
        await self.synced()
        return image

    async def change(self, image, **attributes):
        """Set attributes of an image in fra, and wait as `synced` does."""
        changes = [{"op": "add", "path": f"/{name}", "value": value} for name, value in attributes.items()]
        assert await self.fra.clients.patch(image, *changes, user="root") == 200
        await self.synced()

    async def ask(self, method, path):
        """Send an administrator's request to fra, expect status 204, and wait as `synced` does."""
        assert await self.fra.clients.status(method, path, user="root") == 204
        await self.synced()

    async def synced(self):
        """Wait until fra has drained its writes and, outside a `disconnected` block, the edge has received them."""

        def position(zone):
            return zone.role.db.catalogue.position(zone.role.store.committed())

        await self.fra.clients.drained()
        if not self.is_disconnected:
            await until(lambda: position(self.ams) >= position(self.fra), "the changes to reach the edge")

    @contextlib.asynccontextmanager
    async def disconnected(self):
        """Partition the edge from the registry during the block, and let it catch up afterwards."""
        await self.ams.uplink.disable()
        self.is_disconnected = True
        yield
        self.is_disconnected = False
        await self.ams.uplink.enable()
        await self.caught_up()

    async def caught_up(self):
        """Wait until the edge has all changes, and has asked the registry about the images that it has missed."""

        def is_settled():
            rows = (unpack(row) for _, row in self.ams.role.store.committed().scan("unseen"))
            return all(row["fate"] == "live" and row.get("registered", True) for row in rows)

        await self.synced()
        self.ams.role.blobs.unseen.wake()
        await until(is_settled, "the deletion status of missing images")

    async def compact(self):
        """Drop the registry's changes, so that an edge that has missed any must resync."""
        async with self.registry.cluster.client() as client:
            await client.compact(age_s=0)

    async def restore(self, backup):
        """Restore the registry, and wait until the publisher has sent its lost writes again."""
        await self.registry.restore(backup)
        await until(lambda: self.fra.role.status.cursor().startswith(f"{self.registry.epoch}."), "the new epoch")
        await self.synced()

    async def swap(self, old, **attributes):
        """Cut the edge's link to fra, and publish a new build under the name of `old`. Return the new build.

        The link stays cut, so the edge does not get the new build's data.
        """
        await self.fra.link.disable()
        new = await self.publish(f"{NAME} (2)", **attributes)
        await self.change(old, name=f"{NAME} (1)")
        await self.change(new, name=NAME)
        return new

    def verdicts(self):
        """Return the verdicts of the edge's status, by the predecessor's UUID."""
        return {row["image"]: row["verdict"] for row in self.ams.role.copies.held.details()["predecessors"]}

    def holds(self, image):
        """Return whether the edge has the image's data."""
        role = self.ams.role
        read = self.ams.role.store.committed()
        known = role.db.catalogue.get(read, image["id"])
        return known is not None and role.blobs.predecessors.holds(read, known)

    async def held(self, image):
        """Wait until the edge has the image's data, and return the image."""
        await until(lambda: self.holds(image), f"the data of {image['name']}")
        return image

    async def registered(self, image, *zones):
        """Wait until the registry lists active locations of the image in exactly these zones."""

        async def has_locations():
            known = await client.get_image(image["id"])
            return {location["zone"] for location in known["locations"] if location["status"] == "active"} == set(zones)

        async with self.registry.cluster.client() as client:
            await until_true(has_locations, 60)

    def files(self, image):
        """Return the edge's files that contain the image's data."""
        found = []
        for file in self.ams.directory.glob("[abc]/**/" + "[0-9a-f]" * 32):
            with contextlib.suppress(OSError):
                found += [file] if file.read_bytes() == self.data[image["id"]] else []
        return found

    async def named(self, name=NAME, user="alice"):
        """Return the UUIDs of the images that the edge lists under this name."""
        page = await self.ams.clients.get("/v2/images", params={"name": name}, user=user)
        return [image["id"] for image in page["images"]]

    async def boot(self, name=NAME):
        """Look the name up, show the image and download it. Returns its UUID."""
        (uuid,) = await self.named(name)
        shown = await self.ams.clients.get(f"/v2/images/{uuid}")
        assert await self.ams.clients.data(shown) == self.data[uuid]
        return uuid

    async def resolves_to(self, *images):
        """Wait until the edge lists exactly these images under NAME."""

        async def lists_them():
            return await self.named() == [image["id"] for image in images]

        await until_true(lists_them, 60)

    async def partition(self):
        """Cut the edge's links to fra and to the registry."""
        await self.fra.link.disable()
        await self.ams.uplink.disable()

    async def heal(self):
        await self.fra.link.enable()
        await self.ams.uplink.enable()

    def lacking(self):
        """Return the reason for each base image that the edge lacks, by UUID."""
        return {row["image"]: row["why"] for row in self.ams.role.copies.held.details()["lacking"]}


@contextlib.asynccontextmanager
async def edge_site(directory, *, holds=True, limits=None, **options):
    """Run a registry and both zones, and yield their `Edge`. `holds` is the edge's setting `hold_public`."""
    settings = SOON | (limits or {}) | {"images": f"hold_public = {str(holds).lower()}"}
    async with recovery_site(directory, options=settings, **options) as site:
        yield Edge(site)
