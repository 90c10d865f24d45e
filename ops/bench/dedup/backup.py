"""What one backup and its copy cost, beside the two digests that the Images API demands of every upload."""

import hashlib
import statistics
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from ops.bench.dedup.s3 import Traffic
from ops.bench.dedup.zones import Zone, wait
from ops.bench.targets import Cost, rounded
from ops.measure.stream_client import MIB

GIB = 1 << 30
UPLOAD_TO_DIGESTS_MAX, WITH_COPY_TO_DIGESTS_MAX = 1.9, 2.5


@dataclass(frozen=True)
class Backup:
    """Times are processor seconds. `upload_s` ends with the answer to the client; `both_s` and `traffic` are those of
    both zones, until they are idle again."""

    image: str
    size: int
    digests_s: float
    upload_s: float
    both_s: float
    link_bytes: float
    traffic: Traffic


def back_up(home: Zone, other: Zone, pieces: Callable[[], Iterable[bytes]], disk_format: str) -> Backup:
    """Upload a backup of the one server, and wait for the rule's copy. The zones must be idle."""
    md5, sha512, digests_s, size = hashlib.md5(usedforsecurity=False), hashlib.sha512(), 0.0, 0
    for piece in pieces():
        began = time.thread_time()
        md5.update(piece)
        sha512.update(piece)
        digests_s, size = digests_s + time.thread_time() - began, size + len(piece)
    link_bytes, traffic, home_s, other_s = other.link_bytes, home.traffic + other.traffic, home.cpu_s, other.cpu_s
    image = home.upload(pieces(), disk_format=disk_format, instance_uuid="one", image_type="backup")
    upload_s = home.cpu_s - home_s
    wait(lambda: other.has_copy(image), "the copy")
    other.settle()
    home.settle()
    both_s, traffic = home.cpu_s - home_s + other.cpu_s - other_s, home.traffic + other.traffic - traffic
    if not (link_bytes := other.link_bytes - link_bytes):
        raise RuntimeError("the gateway has counted no bytes on the link")
    print(f"    digests {digests_s:.1f} s, upload {upload_s:.1f} s, with its copy {both_s:.1f} s", flush=True)
    return Backup(image, size, digests_s, upload_s, both_s, link_bytes, traffic)


def mib(size: float) -> str:
    return f"{rounded(size / MIB)} MiB"


def processor_cost(what: str, backups: Sequence[Backup], of: Callable[[Backup], float], most: float | None) -> Cost:
    """That of the backup with the median ratio."""
    ratios = [of(one) / one.digests_s for one in backups]
    one = backups[ratios.index(ratio := statistics.median_high(ratios))]
    ours, digests = (f"{rounded(seconds * GIB / one.size)} s per GiB" for seconds in (of(one), one.digests_s))
    return Cost(what, ours, f"md5 and sha512 alone, {digests}", ratio or None, most)


def further_costs(title: str, backups: Sequence[Backup]) -> list[Cost]:
    """Processor time and WAN traffic of backups that build on earlier ones."""
    size, link = statistics.fmean(one.size for one in backups), statistics.fmean(one.link_bytes for one in backups)
    return [
        processor_cost(f"{title}: CPU, upload", backups, lambda one: one.upload_s, UPLOAD_TO_DIGESTS_MAX),
        processor_cost(f"{title}: CPU, with the copy", backups, lambda one: one.both_s, WITH_COPY_TO_DIGESTS_MAX),
        Cost(f"{title}: WAN", mib(link), f"the image, {mib(size)}", link / size),
    ]
