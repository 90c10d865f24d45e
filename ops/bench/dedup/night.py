"""A further backup in which 1 % has changed, and its copy by a rule. Both zones keep their data in S3."""

import itertools
import random
import re
import signal
import subprocess
from collections.abc import Iterable, Iterator
from functools import partial

from blake3 import blake3

from ops.bench import programs
from ops.bench.dedup import zones
from ops.bench.dedup.backup import GIB, back_up, cpu_cost, format_mib, further_costs
from ops.bench.dedup.s3 import Traffic
from ops.bench.dedup.zones import HOME, OTHER, STORE, Zone
from ops.bench.load import Missing
from ops.bench.targets import Cost, Figures, rounded
from ops.measure.stream_client import MIB

GIL_SHARE_MAX = 0.12
READ_TO_IMAGE_MAX = 0.1
ALL_NEW_TO_DIGESTS_MAX = 8
_TITLE = "1 % changed"
_CHANGE_BYTES = 2 * MIB // 100
_SIXTEEN_LETTERS = b"abcdefghijklmnop" * 16
_SAMPLES_PER_S = 200


def disk(size_mib: int, day: int) -> Iterator[bytes]:
    """Yield a disk on a given day, MiB by MiB. Each day rewrites 1 % of every 2 MiB.

    Extents of 16 MiB alternate between random data and data that compress to half.
    """
    for number in range(size_mib):
        piece = bytearray(blake3(b"%d" % number).digest(MIB))
        for past in range(1 + number % 2, day + 1, 2):
            start, changed = _change(number, past)
            piece[start : start + _CHANGE_BYTES] = changed
        yield _finished(piece, number)


def disks(size_mib: int) -> Iterator[list[bytes]]:
    """Yield `disk` for each day from day 0 on. The disk stays in memory, so late days are no slower."""
    pieces = list(disk(size_mib, 0))
    for day in itertools.count(1):
        yield pieces.copy()
        for number in range(1 - day % 2, size_mib, 2):
            piece = bytearray(pieces[number])
            start, changed = _change(number, day)
            piece[start : start + _CHANGE_BYTES] = _finished(changed, number)
            pieces[number] = bytes(piece)


def _change(number: int, day: int) -> tuple[int, bytes]:
    """Return the offset and the new bytes of that day's change in MiB `number`."""
    chance = random.Random(f"{number} {day}")
    return chance.randrange(MIB - _CHANGE_BYTES), chance.randbytes(_CHANGE_BYTES)


def _finished(data: bytes | bytearray, number: int) -> bytes:
    """Return random `data` as MiB `number` of the disk has them: unchanged, or made compressible."""
    return bytes(data.translate(_SIXTEEN_LETTERS) if number // 16 % 2 else data)


async def measure(figures: Figures, size_mib: int, turns: int, *, has_profile: bool = True) -> None:
    def measure_backups(home: Zone, other: Zone) -> None:
        first, *further = (back_up(home, other, partial(disk, size_mib, day), "raw") for day in range(1 + turns))
        traffic = sum((backup.traffic for backup in further), Traffic())
        size = first.size
        read = traffic.read_bytes / turns
        written = traffic.written_bytes / turns
        image = f"the image, {format_mib(size)}"
        figures.add_costs(
            *further_costs(_TITLE, further),
            Cost(f"{_TITLE}: read from S3", format_mib(read), image, read / size, READ_TO_IMAGE_MAX),
            Cost(f"{_TITLE}: written to S3", format_mib(written), image, written / size),
            Cost(f"{_TITLE}: requests to S3", f"{rounded(traffic.requests.total() * GIB / size / turns)} per GiB"),
            cpu_cost("all new: CPU, with the copy", [first], lambda backup: backup.both_s, ALL_NEW_TO_DIGESTS_MAX),
            Cost("all new: requests to S3", f"{rounded(first.traffic.requests.total() * GIB / size)} per GiB"),
        )
        if has_profile:
            with figures.unless_missing("py-spy"):
                figures.add_costs(_measure_gil(home, disk(size_mib, 1 + turns)))
        other.download(further[-1].image, disk(size_mib, turns))

    await zones.run_in({HOME: [STORE], OTHER: [STORE]}, measure_backups, in_s3=True)


def _measure_gil(home: Zone, pieces: Iterable[bytes]) -> Cost:
    """Measure for how much of an upload the gateway's main process holds the GIL. Raises Missing."""
    options = ["--gil", "--nonblocking", f"--rate={_SAMPLES_PER_S}", "--format=raw", f"--pid={home.pid}"]
    command = [str(programs.find("py-spy", "py-spy")), "record", *options, f"--output={home.cluster.base / 'profile'}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as spy:
        try:
            assert spy.stdout is not None
            output = spy.stdout.readline()  # its first line comes when it samples
            before = home.cpu_s
            home.upload(pieces, instance_uuid="one")
            upload_s = home.cpu_s - before
        finally:
            spy.send_signal(signal.SIGINT)
        output += spy.stdout.read()
    if not (upload_s and (counts := re.search(r"Samples: (\d+) Errors: (\d+)", output))):
        raise Missing(f"it can't profile the gateway; that needs Linux, and often root: {output[-300:].strip()}")
    # A sample fails if the stack changes while it is read, so that thread had the lock.
    locked_s = sum(map(int, counts.groups())) / _SAMPLES_PER_S
    what = f"{_TITLE}: holding the GIL"
    whole = f"the upload, {rounded(upload_s)} s"
    return Cost(what, f"{rounded(locked_s)} s", whole, locked_s / upload_s, GIL_SHARE_MAX)
