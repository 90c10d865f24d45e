"""Adoption: an object that is already in a data store of this zone becomes the data of a queued image.

The whole object is read first only if the image is signed. Its hashes are computed later (`late_hashes`). No data are
written, so one step at the leader suffices.
"""

from typing import ClassVar

from zonegw.access.identity import Identity
from zonegw.blobs import keys
from zonegw.blobs.ingest import check_size, data_attributes
from zonegw.blobs.steps import Step
from zonegw.data import completeness, root_disks
from zonegw.errors import BadRequest, Conflict
from zonegw.images.images import Images
from zonegw.images.writes import Changes, Request
from zonegw.records import Image, Location, Signature, signature_in


class Adopt(Step[Signature | None]):
    """The step that activates a queued image with an object that is already in a data store.

    With `verifies_signature`, a signed image is activated only if its signature equals the field `verified`. Otherwise
    the result is the signature: the caller verifies it, and repeats the step. `nova_refusal` is why Nova would refuse
    to download the object.
    """

    changes_image: ClassVar[bool] = True

    request: Request
    uuid: str
    placed: Location
    verifies_signature: bool = False
    verified: Signature | None = None
    nova_refusal: str | None = None

    def new_client(self) -> Identity:
        return self.request.who


async def adopt_at_leader(images: Images, step: Adopt) -> Signature | None:
    """Activate the image with the existing object, at the leader.

    Return a signature that must be verified first, if any. Repeating the step or the client's request succeeds, because
    Nova destroys its snapshot after any error.
    """
    request = step.request
    placed = step.placed
    with images.store.transaction() as txn:
        image = images.writable(txn, request.who, step.uuid, "add_image_location")
        if existing_keys := [
            location["key"] for location in image["locations"] if _object(location) == _object(placed)
        ]:
            pending = images.catalogue.pending_positions(txn, image["uuid"], 0, images.limits.image_writes_max)
            position = max(pending, default=0)
        else:
            _check(image)
            completeness.check_stated_size(image, placed["size"])
            check_size(placed["size"] or 0, images.limits)
            images.quotas.check_size(txn, image["owner"], placed["size"] or 0)
            signature = signature_in(image["properties"]) if step.verifies_signature else None
            if signature not in (None, step.verified):
                return signature
            attributes = data_attributes(placed, placed["size"], ("raw", image["container_format"]))
            if root_disks.needs_check(image["disk_format"], image["properties"]):
                attributes |= root_disks.refusal_attributes(step.nova_refusal)
            changes = Changes(attributes)
            position = images.append_update(txn, request, image, changes, add_locations=[placed], conditional=False)
    if position:
        await images.settle_again(image, position, existing_keys, request)
    else:
        await images.store.durable()
    return None


def _object(location: Location) -> tuple[str | None, str, str]:
    return location["zone"], location["store"], keys.name_of(location["key"])


def _check(image: Image) -> None:
    if image["status"] != "queued":
        raise Conflict(f"only a queued image gets a location, and this one is {image['status']}")
    # A guest has written these bytes. Labelled qcow2, they could name a file of the hypervisor as their backing file.
    if image["disk_format"] != "raw" or image["container_format"] is None:
        raise BadRequest(
            "data that stay in place are not inspected, so their image needs a container_format and the disk_format "
            f"raw (it has {image['container_format']} and {image['disk_format']}); "
            "in nova.conf, leave out snapshot_image_format"
        )
