"""A further backup in which 1 % has changed, and its copy by a rule. Both zones keep their data in S3."""

import random
import re
import signal
import subprocess
from collections.abc import Iterable, Iterator
from functools import partial

from blake3 import blake3

from ops.bench import programs
from ops.bench.dedup import zones
from ops.bench.dedup.backup import GIB, back_up, further_costs, mib, processor_cost
from ops.bench.dedup.s3 import Traffic
from ops.bench.dedup.zones import HOME, OTHER, STORE, Zone
from ops.bench.load import Missing
from ops.bench.targets import Cost, Figures, rounded
from ops.measure.stream_client import MIB

LOCKED_MAX, READ_TO_IMAGE_MAX, ALL_NEW_TO_DIGESTS_MAX = 0.12, 0.1, 8
_TITLE = "1 % changed"
_CHANGE_BYTES = 2 * MIB // 100
_SIXTEEN_LETTERS = b"abcdefghijklmnop" * 16
_SAMPLES_PER_S = 200


def disk(size_mib: int, day: int) -> Iterator[bytes]:
    """Stretches of 16 MiB are in turn random, and compress to half. Each day rewrites one more place in every 2 MiB."""
    for number in range(size_mib):
        piece = bytearray(blake3(b"%d" % number).digest(MIB))
        for past in range(1 + number % 2, day + 1, 2):
            dice = random.Random(f"{number} {past}")
            start = dice.randrange(MIB - _CHANGE_BYTES)
            piece[start : start + _CHANGE_BYTES] = dice.randbytes(_CHANGE_BYTES)
        yield bytes(piece.translate(_SIXTEEN_LETTERS) if number // 16 % 2 else piece)


async def measure(figures: Figures, size_mib: int, turns: int, *, has_profile: bool = True) -> None:
    def night(home: Zone, other: Zone) -> None:
        first, *further = (back_up(home, other, partial(disk, size_mib, day), "raw") for day in range(1 + turns))
        traffic, size = sum((one.traffic for one in further), Traffic()), first.size
        read, written, image = traffic.read_bytes / turns, traffic.written_bytes / turns, f"the image, {mib(size)}"
        figures.add_costs(
            *further_costs(_TITLE, further),
            Cost(f"{_TITLE}: read from S3", mib(read), image, read / size, READ_TO_IMAGE_MAX),
            Cost(f"{_TITLE}: written to S3", mib(written), image, written / size),
            Cost(f"{_TITLE}: requests to S3", f"{rounded(traffic.requests.total() * GIB / size / turns)} per GiB"),
            processor_cost("all new: CPU, with the copy", [first], lambda one: one.both_s, ALL_NEW_TO_DIGESTS_MAX),
            Cost("all new: requests to S3", f"{rounded(first.traffic.requests.total() * GIB / size)} per GiB"),
        )
        if has_profile:
            with figures.unless_missing("py-spy"):
                figures.add_costs(_locked(home, disk(size_mib, 1 + turns)))
        other.download(further[-1].image, disk(size_mib, turns))

    await zones.run_in({HOME: [STORE], OTHER: [STORE]}, night, in_s3=True)


def _locked(home: Zone, pieces: Iterable[bytes]) -> Cost:
    """For how much of an upload a thread of the gateway's main process holds the interpreter's lock. Raises Missing."""
    options = ["--gil", "--nonblocking", f"--rate={_SAMPLES_PER_S}", "--format=raw", f"--pid={home.pid}"]
    command = [str(programs.find("py-spy", "py-spy")), "record", *options, f"--output={home.cluster.base / 'profile'}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as spy:
        try:
            assert spy.stdout is not None
            said, before = spy.stdout.readline(), home.cpu_s  # its first line comes when it samples
            home.upload(pieces, instance_uuid="one")
            upload_s = home.cpu_s - before
        finally:
            spy.send_signal(signal.SIGINT)
        said += spy.stdout.read()
    if not (upload_s and (counts := re.search(r"Samples: (\d+) Errors: (\d+)", said))):
        raise Missing(f"it can't profile the gateway; that needs Linux, and often root: {said[-300:].strip()}")
    # A sample fails if the stack changes while it is read, so that thread had the lock.
    locked_s = sum(map(int, counts.groups())) / _SAMPLES_PER_S
    what, whole = f"{_TITLE}: holding the GIL", f"the upload, {rounded(upload_s)} s"
    return Cost(what, f"{rounded(locked_s)} s", whole, locked_s / upload_s, LOCKED_MAX)
