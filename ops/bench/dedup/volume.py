"""Two backups of a large raw volume that is 90 % empty, sent as Cinder sends them. Both zones keep their data in S3."""

from collections.abc import Iterator
from functools import partial

from ops.bench.dedup import night, zones
from ops.bench.dedup.backup import back_up, cpu_cost
from ops.bench.dedup.zones import HOME, OTHER, STORE, Zone
from ops.bench.targets import Figures
from ops.measure.stream_client import MIB

UPLOAD_TO_DIGESTS_MAX = 1.3
_EXTENT_MIB = 8
_ZEROS = bytes(MIB)


def disk(data_mib: int, day: int) -> Iterator[bytes]:
    """Yield the data of `night.disk` in extents, each followed by nine times as many zeros."""
    for number, piece in enumerate(night.disk(data_mib, day), 1):
        yield piece
        if not number % _EXTENT_MIB:
            yield from [_ZEROS] * (9 * _EXTENT_MIB)


async def measure(figures: Figures, data_mib: int) -> None:
    def measure_backups(home: Zone, other: Zone) -> None:
        first, second = (back_up(home, other, partial(disk, data_mib, day), "raw") for day in range(2))
        figures.add_costs(
            cpu_cost("volume, first backup: CPU, with the copy", [first], lambda backup: backup.both_s, None),
            cpu_cost(
                "volume, second backup: CPU, upload", [second], lambda backup: backup.upload_s, UPLOAD_TO_DIGESTS_MAX
            ),
            cpu_cost("volume, second backup: CPU, with the copy", [second], lambda backup: backup.both_s, None),
        )
        other.download(second.image, disk(data_mib, 1))

    await zones.run_in({HOME: [STORE], OTHER: [STORE]}, measure_backups, in_s3=True)
