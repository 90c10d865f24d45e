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
UPLOAD_TO_DIGESTS_MAX = 1.9
WITH_COPY_TO_DIGESTS_MAX = 2.5


@dataclass(frozen=True)
class Backup:
    """The measured costs of one backup and its copy. Times are CPU seconds.

    `upload_s` ends with the response to the client. `both_s` and `traffic` cover both zones, until they are idle again.
    """

    image: str
    size: int
    digests_s: float
    upload_s: float
    both_s: float
    link_bytes: float
    traffic: Traffic


def back_up(home: Zone, other: Zone, pieces: Callable[[], Iterable[bytes]], disk_format: str) -> Backup:
    """Upload a backup, wait for the rule's copy, and return the costs of both. The zones must be idle."""
    md5 = hashlib.md5(usedforsecurity=False)
    sha512 = hashlib.sha512()
    digests_s = 0.0
    size = 0
    for piece in pieces():
        began = time.thread_time()
        md5.update(piece)
        sha512.update(piece)
        digests_s = digests_s + time.thread_time() - began
        size = size + len(piece)
    link_bytes = other.link_bytes
    traffic = home.traffic + other.traffic
    home_s = home.cpu_s
    other_s = other.cpu_s
    image = home.upload(pieces(), disk_format=disk_format, instance_uuid="one", image_type="backup")
    upload_s = home.cpu_s - home_s
    wait(lambda: other.has_copy(image), "the copy")
    other.settle()
    home.settle()
    both_s = home.cpu_s - home_s + other.cpu_s - other_s
    traffic = home.traffic + other.traffic - traffic
    if not (link_bytes := other.link_bytes - link_bytes):
        raise RuntimeError("the gateway has counted no bytes on the link")
    print(f"    digests {digests_s:.1f} s, upload {upload_s:.1f} s, with its copy {both_s:.1f} s", flush=True)
    return Backup(image, size, digests_s, upload_s, both_s, link_bytes, traffic)


def format_mib(size: float) -> str:
    return f"{rounded(size / MIB)} MiB"


def cpu_cost(what: str, backups: Sequence[Backup], seconds_of: Callable[[Backup], float], limit: float | None) -> Cost:
    """Compare the CPU time `seconds_of` a backup with that of its digests, for the backup with the median ratio."""
    ratios = [seconds_of(backup) / backup.digests_s for backup in backups]
    backup = backups[ratios.index(ratio := statistics.median_high(ratios))]
    ours, digests = (
        f"{rounded(seconds * GIB / backup.size)} s per GiB" for seconds in (seconds_of(backup), backup.digests_s)
    )
    return Cost(what, ours, f"md5 and sha512 alone, {digests}", ratio or None, limit)


def further_costs(title: str, backups: Sequence[Backup]) -> list[Cost]:
    """Return the CPU time and WAN traffic of backups that build on earlier backups."""
    size = statistics.fmean(backup.size for backup in backups)
    link = statistics.fmean(backup.link_bytes for backup in backups)
    return [
        cpu_cost(f"{title}: CPU, upload", backups, lambda backup: backup.upload_s, UPLOAD_TO_DIGESTS_MAX),
        cpu_cost(f"{title}: CPU, with the copy", backups, lambda backup: backup.both_s, WITH_COPY_TO_DIGESTS_MAX),
        Cost(f"{title}: WAN", format_mib(link), f"the image, {format_mib(size)}", link / size),
    ]
