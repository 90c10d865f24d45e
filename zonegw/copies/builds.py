"""Decides which images are prefetched, where their data go, and in which order they are fetched.

A *build* is one version of a public image, such as this week's Ubuntu image.
"""

from collections import Counter
from collections.abc import Iterable
from enum import Enum, auto
from typing import NamedTuple

from raftreg.model.public_images import DATE_SUFFIX, Why
from zonegw.config.gateway import Config
from zonegw.database import listing
from zonegw.records import Image


class Place(Enum):
    """The form in which this zone holds prefetched data."""

    CACHE = auto()
    PIN = auto()
    COPY = auto()  # an ordinary, permanent copy
    PREFETCHED_COPY = auto()


class Target(NamedTuple):
    """The destination of an image's prefetched data: the data cache or a data store.

    A `store` of None means the default store. `is_default` means that no `[cache.prefetch]` rule chose the target.
    """

    place: Place
    store: str | None = None
    is_default: bool = False

    @property
    def is_store(self) -> bool:
        return self.place in (Place.COPY, Place.PREFETCHED_COPY)


def target_of(image: Image, config: Config, *, holds_public: bool) -> Target | Why:
    """Return where the settings want the image's data prefetched to, or the reason why they are not prefetched."""
    rules = config.cache.prefetch
    if not listing.is_listed(image, config.zone):
        return "not_configured"
    if rules is not None and image["visibility"] in rules.visibility:
        if not rules.match(image):
            return "too_large"
        if config.prefetch_store is None:
            return Target(Place.PIN if rules.pin else Place.CACHE)
        return Target(Place.PREFETCHED_COPY if holds_public else Place.COPY, config.prefetch_store)
    if holds_public and image["visibility"] == "public":
        return Target(Place.PREFETCHED_COPY, is_default=True)
    return "not_configured"


class Build(NamedTuple):
    """The summary of one image, as recorded by prefetch's scan of the catalogue.

    `lack` is the reason why this zone can't serve the image's data, or None. `is_due` means that the data are still to
    be fetched.
    """

    uuid: str
    number: int | None
    owner: str | None
    name: str
    kind: tuple[str | None, ...]
    size: int
    created_at: int
    is_base_image: bool
    is_superseded: bool
    is_due: bool
    lack: Why | None
    architecture: frozenset[str] = frozenset()


def kind_of(image: Image) -> tuple[str | None, ...]:
    """Return a grouping key that is equal for one owner's builds of the same operating system, judging by metadata."""
    if "os_distro" not in (properties := image["properties"]):
        return image["owner"], DATE_SUFFIX.sub("", image["name"] or "")
    return image["owner"], *map(properties.get, ("os_distro", "os_version", "architecture"))


def ranked(builds: Iterable[Build]) -> list[Build]:
    """Sort builds (versions of public images) into fetch order: the newest of each operating system, then the second
    newest, and so on. Superseded builds come last.

    A new zone has not seen any name move from one build to the next. So a build is also marked as superseded if a newer
    build of the same owner and architecture has its name without the date suffix.
    """
    newer = set[tuple[object, ...]]()
    generations = Counter[tuple[object, ...]]()
    ranks = []
    for build in sorted(builds, key=lambda build: -build.created_at):
        undated = DATE_SUFFIX.sub("", build.name)
        is_superseded = build.is_superseded or (build.owner, build.architecture, undated) in newer
        if build.is_base_image and build.name:
            newer.add((build.owner, build.architecture, build.name))
        generations[build.kind, is_superseded] += 1
        rank = is_superseded, not build.is_base_image, generations[build.kind, is_superseded]
        ranks.append((rank, build._replace(is_superseded=is_superseded)))
    return [build for _, build in sorted(ranks, key=lambda pair: pair[0])]
