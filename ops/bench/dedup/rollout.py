"""The bytes on the link for two builds of a base image. These figures have no target, so they are only printed."""

from functools import partial
from typing import NamedTuple

from ops.bench.dedup import zones
from ops.bench.dedup.backup import format_mib
from ops.bench.dedup.debian import BUILDS, Disks
from ops.bench.dedup.zones import HOME, OTHER, PLAIN, STORE, Zone, pieces_of


class Sent(NamedTuple):
    """The size of a build, and the link traffic in both directions of its copy to each kind of store, in bytes."""

    size: int
    to_plain: float
    to_deduplicating: float


async def measure(disks: Disks, compression: str) -> dict[tuple[str, str], Sent]:
    """Copy each build to empty zones, and return the traffic by form ("uncompressed" or `compression`) and build."""
    sent = {}

    def roll_out(form: str, home: Zone, *edges: Zone) -> None:
        for build in BUILDS:
            file = disks.compressed(build, form) if form == compression else disks.directory / f"{build}.qcow2"
            image = home.upload(pieces_of(file), name="Debian 12", disk_format="qcow2", visibility="public")
            link_bytes = []
            for edge in edges:
                before = edge.link_bytes
                edge.copy(image)
                edge.download(image, pieces_of(file))
                link_bytes.append(edge.link_bytes - before)
            sent[form, build] = Sent(file.stat().st_size, *link_bytes)
            size, plain, deduplicating = map(format_mib, sent[form, build])
            print(f"  {build}, {form}, {size}: {plain} to a plain store, {deduplicating} to a deduplicating store")

    for form in ("uncompressed", compression):
        await zones.run_in({zone: [STORE] for zone in (HOME, PLAIN, OTHER)}, partial(roll_out, form))
    return sent
