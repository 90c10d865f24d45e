"""Selects the base images (public, active and not hidden) for the report on their distribution to the zones.

The images are found through listing indexes. The searches are generators that yield after each short step, and the
state may change between steps.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from raftreg.model.public_images import (
    BEFORE_DATA,
    DATE_SUFFIX,
    IMAGES_MAX,
    UPLOAD_MAX_S,
    architecture,
    is_base_image,
)
from raftreg.state import queries
from raftreg.state.encoding.image_rows import read_image
from raftreg.state.encoding.tables import View
from raftreg.state.images.listing import list_images
from raftreg.state.schema import AbsentImage, Image
from raftreg.state.steps import Steps
from raftreg.state.validators import values

_STEP_IMAGES = 25
_UPLOAD_MAX_US = UPLOAD_MAX_S * 1_000_000
# As in "Debian 12 (12.5)".
_VERSION_SUFFIX = re.compile(r" \([0-9][0-9._-]*\)\Z")
_UPLOADS_MAX = 20


class BaseImage(NamedTuple):
    """The attributes of a public image that the distribution report needs.

    `copies` maps each zone with an active location to whether that copy is prefetched.
    """

    number: int
    uuid: str
    name: str | None
    listed_in: list[str] | None
    copies: dict[str | None, bool]
    owner: str | None
    architecture: frozenset[str]
    home_zone: str | None
    created_at: int


@dataclass
class Selection:
    """The base images that a distribution report covers, by image number.

    `required` has the newest image of each architecture for each requested name or UUID; no other build is a substitute
    for these. `publishers` are the home zones of those that were requested by name. `left_out` counts the images beyond
    `IMAGES_MAX`.
    """

    images: dict[int, BaseImage] = field(default_factory=dict)
    required: set[int] = field(default_factory=set)
    equal_names: set[int] = field(default_factory=set)
    absent: list[AbsentImage] = field(default_factory=list)
    left_out: int = 0
    publishers: set[str] = field(default_factory=set)

    def add(self, images: Iterable[BaseImage]) -> None:
        for image in images:
            if len(self.images) < IMAGES_MAX or image.number in self.images:
                self.images[image.number] = image
            else:
                self.left_out += 1


def select(view: Callable[[], View], now_us: int, terms: Sequence[str], zones: Sequence[str]) -> Steps[Selection]:
    """Return the base images whose name or UUID is in `terms`, and that one of `zones` lists.

    Empty `terms` select all base images, and empty `zones` all zones.
    """
    if not terms:
        return (yield from _select_public(view, now_us, zones))
    selection = Selection()
    for term in terms:
        image = _by_uuid(view(), term)
        name = image["name"] if image and image["name"] else term
        matches = yield from _select_public(view, now_us, zones, name=name)
        if image is not None:
            is_listed = is_base_image(image) and _is_listed(view(), image, zones)
            matches.images = {image["number"]: _to_base_image(image)} if is_listed else {}
            matches.absent = []
            matches.left_out = 0
        if matches.images:
            newest = {base.architecture: base for base in reversed(matches.images.values())}
            for base in newest.values():
                selection.required.add(base.number)
                if image is None:
                    if base.home_zone:
                        selection.publishers.add(base.home_zone)
                    matches.absent += yield from _replacement_notices(view, now_us, zones, base)
            matches.absent += [
                {"state": "ineligible", "message": f"zone {zone} does not list image {term!r}"}
                for zone in zones
                if not any(zone in (base.listed_in or zones) for base in matches.images.values())
            ]
        elif not matches.absent:
            matches.absent = [_explain_absence(term, image or _newest(view(), term))]
        selection.add(matches.images.values())
        selection.equal_names |= matches.equal_names
        selection.absent += matches.absent
        selection.left_out += matches.left_out
    return selection


def _select_public(view: Callable[[], View], now_us: int, zones: Sequence[str], **filters: str) -> Steps[Selection]:
    selection = Selection()
    for images in _pages(view, zones, **filters):
        selection.add(map(_to_base_image, filter(is_base_image, images)))
        for image in images:
            is_uploading = image["status"] in BEFORE_DATA and now_us - image["updated_at"] < _UPLOAD_MAX_US
            if is_uploading and len(selection.absent) < _UPLOADS_MAX:
                selection.absent.append(_explain_absence(image["uuid"], image))
        yield
    selection.equal_names = _with_equal_names(selection.images.values())
    return selection


def _pages(view: Callable[[], View], zones: Sequence[str], **filters: str | int) -> Iterator[list[Image]]:
    """Yield pages of the public images that are not hidden and that any of the `zones` lists, the newest first."""
    marker: Image | None = None
    while True:
        images, next_number = list_images(
            view(),
            sort="created_at",
            descending=True,
            marker=marker,
            limit=_STEP_IMAGES,
            visibility="public",
            **filters,
        )
        marker = None if next_number is None else read_image(view(), next_number)  # it may be gone by the next step
        yield [image for image in images if not image["os_hidden"] and _is_listed(view(), image, zones)]
        if marker is None:
            return


def _replacement_notices(
    view: Callable[[], View], now_us: int, zones: Sequence[str], base: BaseImage
) -> Steps[list[AbsentImage]]:
    """Return a list with one notice if a newer build is about to take over the base image's name, else an empty
    list.
    """
    for images in _pages(view, zones, created_at_min=max(base.created_at, now_us - _UPLOAD_MAX_US)):
        for image in images:
            if _awaits_name(image, base):
                message = (
                    f"image {base.name!r} ({base.uuid}) is being replaced by {image['name']!r} ({image['uuid']}): "
                    "swap their names, or name a build by its UUID"
                )
                return [{"state": "uploading", "message": message}]
        yield
    return []


def _awaits_name(image: Image, base: BaseImage) -> bool:
    """Return whether `image` was created as the next build of `base`: under its name plus a date or version."""
    name = image["name"] or ""
    # A build that was rolled back has such a name too, but by a rename.
    if name == base.name or "name" in image["attribute_versions"] or image["status"] not in ("active", *BEFORE_DATA):
        return False
    has_suffix = base.name in (DATE_SUFFIX.sub("", name), _VERSION_SUFFIX.sub("", name))
    return has_suffix and (image["owner"], architecture(image)) == (base.owner, base.architecture)


def _is_listed(view: View, image: Image, zones: Sequence[str]) -> bool:
    if "listed_in" not in image:
        return True
    if zones:
        return any(zone in zones for zone in image["listed_in"])
    return any(not queries.is_retired(view, zone) for zone in image["listed_in"])


def _to_base_image(image: Image) -> BaseImage:
    copies = {copy["zone"]: "prefetched" in copy for copy in image["locations"] if copy["status"] == "active"}
    return BaseImage(
        image["number"],
        image["uuid"],
        image["name"],
        image.get("listed_in"),
        copies,
        image["owner"],
        architecture(image),
        image["home_zone"],
        image["created_at"],
    )


def _with_equal_names(images: Iterable[BaseImage]) -> set[int]:
    """Return the numbers of the images that share their name with another image which the same zone lists."""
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
    images, _ = list_images(view, descending=True, limit=1, name=name)
    return images[0] if images else None


def _explain_absence(term: str, image: Image | None) -> AbsentImage:
    """Explain why the name or UUID `term` selects no base image. `image` is the image that it names, if any."""
    if image is None:
        return {"state": "unknown", "message": f"the registry has no image with the name or UUID {term!r}"}
    subject = f"image {image['name'] or ''!r} ({image['uuid']})"
    if image["visibility"] != "public" or image["os_hidden"]:
        flaw = f"is {'hidden' if image['os_hidden'] else image['visibility']}; zones hold public, visible images"
    elif image["status"] in BEFORE_DATA:
        message = f"{subject} is {image['status']}: it has no data yet; delete it if its upload has failed"
        return {"state": "uploading", "message": message}
    elif image["status"] != "active":
        flaw = f"is {image['status']}"
    elif "without_data" in image:
        flaw = "was imported without data"
    else:
        flaw = "is listed in none of these zones; see `raftreg image globalize`"
    return {"state": "ineligible", "message": f"{subject} {flaw}"}
