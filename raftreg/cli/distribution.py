"""`raftreg image distribution`: shows which zones have the data of the base images."""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import Iterator, Mapping

import msgspec

from raftreg import errors
from raftreg.cli.connection import (
    AT_RISK,
    DONE,
    FAILED,
    Commands,
    add_command,
    call_registry,
    duration_s,
    print_json,
    rows_table,
)
from raftreg.cli.progress import bar
from raftreg.client.client import Client
from raftreg.model.public_images import IMAGES_MAX, VERDICTS
from raftreg.protocol.zone_report import ZoneReport, write_lag_s
from raftreg.service.human_values import counted, duration_in_words
from raftreg.service.printing import print_table
from raftreg.state.copies.distribution import LASTING, REASONS
from raftreg.state.limits import ZONES_MAX
from raftreg.state.schema import DistributionReport, LackReason, SomeZones

WAIT_S = 3600
POLL_S = 1.0
SETTLE_S = 3.0
"""How long the distribution report must stay unchanged before --wait ends early.

A gateway acknowledges writes before the registry has them, so the first report may be outdated.
"""
_REMEDIES: Mapping[LackReason, str] = {
    "not_configured": "set it there, or choose other zones with --zone",
    "too_large": "raise that limit there, or choose other zones with --zone",
    "no_space": "free some space there",
    "failed": "see `zonegw status` there",
    "withdrawn": "deactivate the image, or run `zonegw data withdraw --undo` there",
}
_DESCRIPTION = """\
Show which zones have the data of each base image, and why the others lack them.

A base image is public, active and not hidden. Only the zones that list it
are checked. A zone that has its data can boot it during a partition.

--wait also waits for an image that has not reached the registry, or has no data
yet. It exits early if all remaining zones need an operator's action.

A name is not complete while a new build waits to take it, as "NAME (20260201)"
does. With a name, --wait also waits until the image's home zone has sent its
pending writes, which may move the name. A UUID always means that exact build.
"""


def add(verbs: Commands) -> None:
    parser = add_command(
        verbs, "distribution", "show which zones have the data of each base image", _run, description=_DESCRIPTION
    )
    parser.add_argument("images", nargs="*", metavar="IMAGE", help="a name or UUID; default: all base images")
    parser.add_argument("--zone", action="append", default=[], help="only this zone; may be repeated")
    parser.add_argument(
        "--wait",
        nargs="?",
        const=WAIT_S,
        type=_wait_s,
        metavar="DURATION",
        help="wait at most this long until all zones have the images; --wait alone means 1h",
    )


def _wait_s(text: str) -> int:
    try:
        return duration_s(text)
    except argparse.ArgumentTypeError:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a duration like 30m or 2h; name images before --wait"
        ) from None


def _run(arguments: argparse.Namespace) -> int:
    waits = arguments.wait is not None
    report = call_registry(arguments, lambda client: (_wait if waits else _read)(client, arguments))
    if arguments.json:
        print_json(report)
    else:
        _print(report)
    mistakes = [image["message"] for image in report["absent"] if image["state"] != "uploading"]
    for mistake in mistakes:
        print(f"raftreg: {mistake}", file=sys.stderr)
    if mistakes:
        return FAILED
    is_complete = report["complete"] and (report["images"] or not waits)
    return DONE if is_complete else AT_RISK


async def _read(client: Client, arguments: argparse.Namespace) -> DistributionReport:
    names = ZONES_MAX if arguments.json or arguments.images else None
    return await client.distribution(arguments.images, arguments.zone, names=names)


async def _wait(client: Client, arguments: argparse.Namespace) -> DistributionReport:
    started_at = changed_at = time.monotonic()
    # Even the shortest wait for a name needs a heartbeat from the image's home zone.
    deadline = started_at + max(arguments.wait, SETTLE_S if arguments.images else 0)
    previous = None
    noted = set[str]()
    with bar("waiting for the zones") as progress:
        while True:
            began = time.monotonic()
            try:
                report = await _read(client, arguments)
                await _require_publishers(client, report, waited_s=began - started_at)
            except (errors.Unavailable, errors.Unreachable, errors.TooManyRequests) as error:
                if time.monotonic() >= deadline:
                    raise
                notes = {error.message}
            else:
                findings = (report["images"], report["absent"])
                if findings != previous:
                    previous = findings
                    changed_at = time.monotonic()
                if _is_final(report) and began >= min(changed_at + SETTLE_S, deadline):
                    return report
                if began >= deadline:
                    print(
                        f"raftreg: the distribution is not complete after {duration_in_words(arguments.wait)}",
                        file=sys.stderr,
                    )
                    return report
                images = report["images"]
                progress(sum(image["held"]["count"] for image in images), sum(image["zones"] for image in images))
                notes = {image["message"] for image in report["absent"] if image["state"] != "ineligible"}
            for note in sorted(notes - noted):
                print(f"waiting: {note}", file=sys.stderr)
            noted |= notes
            await asyncio.sleep(max(POLL_S, time.monotonic() - began))


async def _require_publishers(client: Client, report: DistributionReport, waited_s: float) -> None:
    """Mark the report as incomplete while a requested image name could still move to another image.

    That is so while the image's home zone may have pending writes, such as a rename, from before the wait began.
    """
    lags = report["publishers"]
    if None in lags.values():
        # Only the leader has the heartbeats. The overview of any other peer has them for up to 500 zones.
        activity = (await client.request("GET", "overview"))["activity"]
        for row in activity["zones"] if activity else ():
            if row["zone"] in lags and row["report"]:
                lags[row["zone"]] = write_lag_s(row["silent_s"], msgspec.convert(row["report"], ZoneReport))
    for zone, lag_s in lags.items():
        if lag_s is None or lag_s > waited_s:
            message = f"zone {zone} has yet to confirm that no pending write gives the name to another image"
            report["absent"].append({"state": "uploading", "message": message})
            report["complete"] = False


def _is_final(report: DistributionReport) -> bool:
    """Return whether --wait can end: the distribution is complete, every missing copy has a reason that waiting can't
    remove (`LASTING`), or a requested image is ineligible as a base image.
    """
    if report["absent"] or not report["images"]:
        return any(image["state"] == "ineligible" for image in report["absent"])
    return all(reason in LASTING for image in report["images"] for reason in image["lacking"])


def _print(report: DistributionReport) -> None:
    if images := report["images"]:
        rows = ({**image, "zones": f"{image['held']['count']:,} of {image['zones']:,}"} for image in images)
        print_table(rows_table(("name", "uuid", "zones"), rows))
    for image in images:
        if not image["complete"]:
            print(f"\n{image['name'] or ''!r} ({image['uuid']}) is missing in:")
            for reason, zones in image["lacking"].items():
                remedy = f"; {_REMEDIES[reason]}" if reason in _REMEDIES else ""
                print(f"  {_listed(zones)}: {REASONS[reason]}{remedy}")
            if "withdrawn" in image:
                print(f"  {_listed(image['withdrawn'])}: {REASONS['withdrawn']}; {_REMEDIES['withdrawn']}")
            verdicts = image["verdicts"]
            for verdict, zones in verdicts.items():
                print(f"  In {_listed(zones)}, its predecessor {VERDICTS[verdict]}.")
            if image["predecessor"]["count"] and not verdicts:
                print(f"  Its predecessor stands in for it in {_listed(image['predecessor'])}.")
    if summary := "\n".join(_summary(report)):
        print(f"\n{summary}" if images else summary)


def _summary(report: DistributionReport) -> Iterator[str]:
    images = report["images"]
    uploading = [image["message"] for image in report["absent"] if image["state"] == "uploading"]
    yield from uploading
    for name in dict.fromkeys(image["name"] for image in images if image["equal_name"]):
        yield f"Several base images are named {name!r}, so a look-up by name fails: rename or hide all but one."
    if superseded := sum(image["complete"] and bool(image["lacking"]) for image in images):
        yield f"Superseded by a newer build, and not needed in every zone: {counted(superseded, 'image')}."
    if report["unreachable"]["count"]:
        yield f"Unreachable, and counted as they last reported: {_listed(report['unreachable'])}."
    if report["left_out"]:
        yield (
            f"Not checked: {counted(report['left_out'], 'base image')} beyond the newest {IMAGES_MAX:,}. Hide old "
            "builds, or name images or zones."
        )
    if uploading and report["publishers"]:
        yield "Not complete: a name may still move to another build."
    elif images:
        complete = sum(image["complete"] for image in images)
        total = len(images) + len(uploading) + report["left_out"]
        yield f"Complete: {complete:,} of {counted(total, 'base image')}."
    elif not report["absent"]:
        yield "There are no base images: none is public, active and not hidden."


def _listed(zones: SomeZones) -> str:
    more = zones["count"] - len(zones["names"])
    return ", ".join(zones["names"]) + (f" and {more:,} more" if more else "")
