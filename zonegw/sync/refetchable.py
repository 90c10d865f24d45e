"""Decides which changes of the changefeed a crash may undo, so that they need no commit of their own.

The gateway fetches such a change again, but the registry may be unreachable then. So no change may be undone that takes
an image away from another project, or that concerns this zone's own images or data.
"""

from zonegw.records import Image


def is_refetchable(before: Image | None, after: Image | None, zone: str) -> bool:
    """Return whether a crash of a gateway in `zone` may undo an image's change. None means that there is no image."""
    versions = [image for image in (before, after) if image is not None]
    has_one_owner = len({image["owner"] for image in versions}) <= 1
    return has_one_owner and all(_is_owners_alone(image) and _is_elsewhere(image, zone) for image in versions)


def _is_owners_alone(image: Image) -> bool:
    """Return whether the image is neither offered to other projects, nor withheld from its owner."""
    is_offered = image["visibility"] not in ("private", "shared") or bool(image["members"])
    is_withheld = image["status"] == "deactivated" or "listed_in" in image
    return not is_offered and not is_withheld


def _is_elsewhere(image: Image, zone: str) -> bool:
    return image["home_zone"] != zone and all(location["zone"] != zone for location in image["locations"])
