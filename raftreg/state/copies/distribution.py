"""The report on which zones have each base image, and why the others lack it, for the CLI, console and metrics."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from raftreg.model.public_images import WHY
from raftreg.state import queries
from raftreg.state.context import Context
from raftreg.state.copies import base_images, holdings
from raftreg.state.copies.base_images import BaseImage
from raftreg.state.encoding.tables import View
from raftreg.state.schema import DistributionReport, ImageDistribution, LackReason, SomeZones, Zone
from raftreg.state.steps import Steps

REASONS: Mapping[LackReason, str] = dict(
    (
        *WHY.items(),
        ("zone_unreachable", "the zone is unreachable"),
        ("not_reported", "the zone has not reported on it yet"),
    )
)
LASTING: tuple[LackReason, ...] = ("lost", "not_configured", "too_large", "superseded", "withdrawn")
"""The reasons why a zone lacks a public image that don't go away by waiting."""
NAMES_SHOWN = 5
NAMES_MAX = 1_000_000
"""The budget of zone names in a report. Each list of zones is limited to this value divided by the number of images, so
the lists are complete for 200 images in 5,000 zones.
"""
_STEP_PAIRS = 2000
"""The number of (zone, image) pairs that one step of the report evaluates. That takes about a millisecond."""
_STEP_ZONES = 100


class Query(NamedTuple):
    """The images and zones that a distribution report is requested for. An empty sequence selects all.

    `images` are names or UUIDs. `names` is the maximum length of each list of zones in the report.
    """

    images: Sequence[str] = ()
    zones: Sequence[str] = ()
    names: int = NAMES_SHOWN


def lack_reasons(
    zone: Zone, row: holdings.Row | None, epoch: int, images: Iterable[BaseImage]
) -> Iterator[tuple[int, LackReason | None]]:
    """Yield the number of each image that the zone lists, with the reason why it lacks the data, or None if it has
    them.

    The zone's last report, `row`, decides; for an image that it doesn't mention, the image's locations do. After a
    restore of the registry, the old report and prefetched locations prove nothing: the zone may have dropped the data
    since.
    """
    name = zone["zone"]
    is_outdated = row is not None and row["epoch"] != epoch
    reported: dict[int, LackReason | None] = {}
    if row is not None and not is_outdated:
        reported = dict.fromkeys(row["held"])
        for why, numbers in row["lacking"].items():
            reason: LackReason = why if zone["live"] or why in LASTING else "zone_unreachable"
            reported.update(dict.fromkeys(numbers, reason))
    for image in images:
        if image.listed_in is not None and name not in image.listed_in:
            continue
        if image.number in reported:
            yield image.number, reported[image.number]
        elif name in image.copies and not (is_outdated and image.copies[name]):
            yield image.number, None
        else:
            yield image.number, "not_reported" if zone["live"] else "zone_unreachable"


def report(view: Callable[[], View], now_us: int, query: Query) -> Steps[DistributionReport]:
    """Build the distribution report. The generator yields after each short step; the state may change between steps."""
    selection = yield from base_images.select(view, now_us, query.images, query.zones)
    tally = _Tally(selection, query.names)
    epoch = Context(view()).epoch()["epoch"]
    after = None
    while selection.images:
        zones, after = queries.list_zones(view(), after, min(_STEP_ZONES, 1 + _STEP_PAIRS // len(selection.images)))
        for zone in zones:
            if "retired" not in zone and (not query.zones or zone["zone"] in query.zones):
                tally.add(zone, holdings.read(view(), zone["zone"]), epoch)
        yield
        if after is None:
            break
    return tally.report()


class _Tally:
    """Accumulates a distribution report: counts, by image and by zone, where data are present or lacking."""

    def __init__(self, selection: base_images.Selection, names: int) -> None:
        self._selection = selection
        self._names_max = min(names, NAMES_MAX // max(1, len(selection.images)))
        self._lacking: dict[str, int] = {}
        self._owed: dict[str, int] = {}
        self._unreachable = _no_zones()
        self._images: dict[int, ImageDistribution] = {
            number: {
                "uuid": image.uuid,
                "name": image.name,
                "zones": 0,
                "held": _no_zones(),
                "lacking": {},
                "predecessor": _no_zones(),
                "equal_name": number in selection.equal_names,
                "complete": True,
                "verdicts": {},
            }
            for number, image in selection.images.items()
        }

    def add(self, zone: Zone, row: holdings.Row | None, epoch: int) -> None:
        name = zone["zone"]
        replaced = set(row["replaced"] if row and row["epoch"] == epoch else ())
        reported = row.get("verdicts", {}) if row and row["epoch"] == epoch else {}
        verdicts = {number: verdict for verdict, numbers in reported.items() for number in numbers}
        faults = []
        if not zone["live"]:
            self._count(self._unreachable, name)
        for number, reason in lack_reasons(zone, row, epoch, self._selection.images.values()):
            image = self._images[number]
            image["zones"] += 1
            if not reason:
                self._count(image["held"], name)
                continue
            self._count(image["lacking"].setdefault(reason, _no_zones()), name)
            if number in replaced:
                self._count(image["predecessor"], name)
            if number in verdicts:
                self._count(image["verdicts"].setdefault(verdicts[number], _no_zones()), name)
            if reason != "superseded" or number in self._selection.required:
                image["complete"] = False
                faults.append(reason)
        if faults:
            self._lacking[name] = len(faults)
        owed = len(faults) - faults.count("not_configured")
        if row and row["prefetches"] and owed:
            self._owed[name] = owed

    def _count(self, zones: SomeZones, name: str) -> None:
        zones["count"] += 1
        if zones["count"] <= self._names_max:
            zones["names"].append(name)

    def report(self) -> DistributionReport:
        images = list(self._images.values())
        absent = self._selection.absent
        left_out = self._selection.left_out
        for image in images:
            image["complete"] &= image["zones"] > 0
        return {
            "images": images,
            "absent": absent,
            "left_out": left_out,
            "lacking": self._lacking,
            "owed": self._owed,
            "unreachable": self._unreachable,
            "publishers": dict.fromkeys(sorted(self._selection.publishers)),
            "complete": not absent and not left_out and all(image["complete"] for image in images),
        }


def _no_zones() -> SomeZones:
    return {"count": 0, "names": []}
