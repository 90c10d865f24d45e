"""Finds the base images that a report on distribution is about. It reads only the indexes of public images.

The functions are generators of short steps, between which the state may change.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from raftreg.service.public_images import IMAGES_MAX, is_base_image
from raftreg.state import queries, values
from raftreg.state.image_rows import read_image
from raftreg.state.listing import list_images
from raftreg.state.schema import AbsentImage, Image
from raftreg.state.tables import View

_STEP_IMAGES = 25
_BEFORE_DATA = ("queued", "saving", "uploading", "importing")
_UPLOAD_MAX_US = 24 * 3600 * 1_000_000
"""An image that has waited longer for its data counts as abandoned, unless nothing else is asked for."""
_UPLOADS_MAX = 20


class BaseImage(NamedTuple):
    """`copies` says for each zone with an active location, whether that is prefetched."""

    number: int
    uuid: str
    name: str | None
    listed_in: list[str] | None
    copies: dict[str | None, bool]


@dataclass
class Selection:
    """Base images by number. The `required` ones were asked for, so a newer build is no substitute."""

    images: dict[int, BaseImage] = field(default_factory=dict)
    required: set[int] = field(default_factory=set)
    equal_names: set[int] = field(default_factory=set)
    absent: list[AbsentImage] = field(default_factory=list)
    left_out: int = 0

    def add(self, images: Iterable[BaseImage]) -> None:
        for image in images:
            if len(self.images) < IMAGES_MAX or image.number in self.images:
                self.images[image.number] = image
            else:
                self.left_out += 1


def select(
    view: Callable[[], View], now_us: int, terms: Sequence[str], zones: Sequence[str]
) -> Generator[None, None, Selection]:
    """Return the base images with these names or UUIDs that any of the `zones` lists. Empty means all."""
    if not terms:
        return (yield from _public(view, now_us, zones))
    selection = Selection()
    for term in terms:
        image = _by_uuid(view(), term)
        found = yield from _public(view, now_us, zones, name=(image and image["name"]) or term)
        if image is not None:
            is_listed = is_base_image(image) and _is_listed(view(), image, zones)
            found.images = {image["number"]: _essentials(image)} if is_listed else {}
            found.absent, found.left_out = [], 0
        if found.images:
            selection.required.add(next(iter(found.images)))
            found.absent += [
                {"state": "ineligible", "message": f"zone {zone} does not list image {term!r}"}
                for zone in zones
                if not any(zone in (base.listed_in or zones) for base in found.images.values())
            ]
        elif not found.absent:
            found.absent = [_absent(term, image or _newest(view(), term))]
        selection.add(found.images.values())
        selection.equal_names |= found.equal_names
        selection.absent += found.absent
        selection.left_out += found.left_out
    return selection


def _public(
    view: Callable[[], View], now_us: int, zones: Sequence[str], **filters: str
) -> Generator[None, None, Selection]:
    found = Selection()
    marker: Image | None = None
    while True:
        images, following = list_images(
            view(), descending=True, marker=marker, limit=_STEP_IMAGES, visibility="public", **filters
        )
        marker = None if following is None else read_image(view(), following)  # it may be gone by the next step
        images = [image for image in images if not image["os_hidden"] and _is_listed(view(), image, zones)]
        found.add(map(_essentials, filter(is_base_image, images)))
        for image in images:
            is_uploading = image["status"] in _BEFORE_DATA and now_us - image["updated_at"] < _UPLOAD_MAX_US
            if is_uploading and len(found.absent) < _UPLOADS_MAX:
                found.absent.append(_absent(image["uuid"], image))
        yield
        if marker is None:
            found.equal_names = _with_equal_names(found.images.values())
            return found


def _is_listed(view: View, image: Image, zones: Sequence[str]) -> bool:
    if "listed_in" not in image:
        return True
    return any(zone in zones if zones else not queries.is_retired(view, zone) for zone in image["listed_in"])


def _essentials(image: Image) -> BaseImage:
    copies = {at["zone"]: "prefetched" in at for at in image["locations"] if at["status"] == "active"}
    return BaseImage(image["number"], image["uuid"], image["name"], image.get("listed_in"), copies)


def _with_equal_names(images: Iterable[BaseImage]) -> set[int]:
    by_name = defaultdict[str, list[BaseImage]](list)
    for image in images:
        if image.name:
            by_name[image.name].append(image)
    numbers = set()
    for namesakes in (group for group in by_name.values() if len(group) > 1):
        has_global = any(image.listed_in is None for image in namesakes)
        listings = Counter(zone for image in namesakes for zone in image.listed_in or ())
        for image in namesakes:
            if has_global or any(listings[zone] > 1 for zone in image.listed_in or ()):
                numbers.add(image.number)
    return numbers


def _by_uuid(view: View, term: str) -> Image | None:
    try:
        values.uuid(term.lower(), "the image")
    except values.Invalid:
        return None
    image = queries.get_image(view, {"uuid": term.lower()})
    return None if image is None or "deleted" in image else image


def _newest(view: View, name: str) -> Image | None:
    return next(iter(list_images(view, descending=True, limit=1, name=name)[0]), None)


def _absent(term: str, image: Image | None) -> AbsentImage:
    if image is None:
        return {"state": "unknown", "message": f"the registry has no image with the name or UUID {term!r}"}
    subject = f"image {image['name'] or ''!r} ({image['uuid']})"
    if image["visibility"] != "public" or image["os_hidden"]:
        flaw = f"is {'hidden' if image['os_hidden'] else image['visibility']}; zones hold public, visible images"
    elif image["status"] in _BEFORE_DATA:
        message = f"{subject} is {image['status']}: it has no data yet; delete it if its upload has failed"
        return {"state": "uploading", "message": message}
    elif image["status"] != "active":
        flaw = f"is {image['status']}"
    elif "without_data" in image:
        flaw = "was imported without data"
    else:
        flaw = "is listed in none of these zones; see `raftreg image globalize`"
    return {"state": "ineligible", "message": f"{subject} {flaw}"}
