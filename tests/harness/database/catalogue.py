"""A gateway's catalogue without a gateway, with example images and pending writes."""

from typing import Any, cast

from zonegw.database import listing
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Store
from zonegw.records import Image, ImageChange, Patch, UpdatePatch

UUID = "00000000-0000-4000-8000-00000000000a"


def image(version: int = 1, **attributes: Any) -> Image:
    """Return the example image at this version. `attributes` override its fields."""
    defaults: dict[str, Any] = {
        "number": 7, "uuid": UUID, "version": version, "revision": version, "home_zone": "fra", "owner": "p",
        "name": "n", "status": "queued", "visibility": "private", "disk_format": None, "container_format": None,
        "min_disk": 0, "min_ram": 0, "size": None, "virtual_size": None, "checksum": None, "os_hash_algo": None,
        "os_hash_value": None, "protected": False, "os_hidden": False, "created_at": 1, "updated_at": 1, "tags": [],
        "properties": {}, "locations": [], "members": {}, "attribute_versions": {},
    }  # fmt: skip
    return cast("Image", defaults | attributes)


def update(position: int, **values: Any) -> UpdatePatch:
    """Return a pending write at this queue position that sets `values`."""
    return {
        "position": position, "state": "pending", "time": 5, "kind": "update", "set": values,
        "unset": [], "add_locations": [], "remove_locations": [],
    }  # fmt: skip


class DrivenCatalogue:
    """A catalogue to which a test applies writes and changes of one image. Each step checks the indexes."""

    def __init__(self, store: Store, *, owners: tuple[str, ...] | None = None) -> None:
        self.store = store
        self.catalogue = Catalogue(shows=lambda image: owners is None or image["owner"] in owners, now_us=lambda: 5)

    def add_patch(self, patch: Patch) -> None:
        with self.store.transaction() as txn:
            self.catalogue.add_patch(txn, UUID, patch)
        self.check()

    def ack(self, position: int, revision: int, shown: Image | None) -> None:
        with self.store.transaction() as txn:
            self.catalogue.acknowledge(txn, UUID, position, revision, image=shown)
        self.check()

    def park(self, position: int) -> None:
        with self.store.transaction() as txn:
            self.catalogue.park(txn, UUID, position)
        self.check()

    def change(self, revision: int, shown: Image | None) -> None:
        """Apply a change from the changefeed: the image is now `shown`, or is deleted if that is None."""
        change: ImageChange = {
            "type": "change", "kind": "image", "position": (1, revision), "number": 7, "uuid": UUID, "version": 1,
            "revision": revision, "time": 1, "changed": [],
        }  # fmt: skip
        change |= {"deleted": True} if shown is None else {"image": shown}
        with self.store.transaction() as txn:
            self.catalogue.apply_change(txn, change)
            self.catalogue.advance(txn, (1, revision))
        self.check()

    def leave(self, revision: int) -> list[Image]:
        """Apply the feed's notice that the zone's tenants no longer see the image. Return the dropped images."""
        with self.store.transaction() as txn:
            self.catalogue.advance(txn, (1, revision))
            dropped = self.catalogue.leave_tenant_set(txn, UUID, revision)
        self.check()
        return dropped

    def heartbeat(self, revision: int) -> list[Image]:
        """Advance the feed position without a change. Return the images of other tenants that are dropped then."""
        with self.store.transaction() as txn:
            self.catalogue.advance(txn, (1, revision))
            dropped = self.catalogue.drop_outside(txn, revision, 10)
        self.check()
        return dropped

    def outside(self) -> int:
        """Return how many images of other tenants the catalogue keeps only for this zone's writes."""
        return self.store.read().count("outside")

    def seen(self) -> Any:
        """Return the image as readers see it, or None."""
        return self.catalogue.get(self.store.read(), UUID)

    def check(self) -> None:
        """Assert that the indexes and the number table hold exactly what readers see."""
        read = self.store.read()
        assert {key for key, _ in read.scan("listing")} == listing.keys(self.seen())
        seen = self.seen()
        expected = set() if seen is None or seen["number"] is None else {seen["number"]}
        assert {int.from_bytes(key, "big") for key, _ in read.scan("numbers")} == expected

    def overlaid(self) -> bool:
        """Return whether the overlay has any row."""
        return self.store.read().count("overlay") > 0
