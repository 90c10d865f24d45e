"""Daily qcow2 snapshots of a real server, beside restic. All stores are files, and all of their bytes count."""

import statistics
import subprocess
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path

from ops.bench import programs
from ops.bench.dedup import zones
from ops.bench.dedup.backup import back_up, format_mib, further_costs
from ops.bench.dedup.debian import BASE, NEW_SERVER, UPGRADE_DAY, Disks
from ops.bench.dedup.zones import HOME, OTHER, STORE, Zone, pieces_of
from ops.bench.targets import Cost, Figures

# A week takes about 0.86 of restic's bytes. That varies, since each of its repositories cuts at other places.
STORED_TO_RESTIC_MAX = 0.9
RESTORE_TO_RESTIC_MIN = 1.5
COLLECTED_TO_FRESH_MAX = 1.3
_FRESH = "fresh"
_RESTORES = 3


class _Restic:
    """A new restic repository in `directory`, with default settings."""

    def __init__(self, directory: Path) -> None:
        self.repository = directory / "restic"
        password = directory / "restic-password"
        password.write_text("bench", encoding="utf-8")
        options = f"--repo={self.repository}", f"--password-file={password}", f"--cache-dir={directory / 'cache'}"
        self._command = [programs.installed("restic", "restic"), "--quiet", *options]
        self.name = f"restic {programs.run([self._command[0], 'version']).split()[1]}"
        programs.run([*self._command, "init"])

    def back_up(self, file: Path) -> None:
        programs.run([*self._command, "backup", "--force", file])

    def dump(self, file: Path) -> None:
        """Restore `file` from the last snapshot, and compare it with the original."""
        with subprocess.Popen([*self._command, "dump", "latest", str(file)], stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            zones.compare(process.stdout, pieces_of(file))


def _seconds(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def _stored_costs(ours: Sequence[int], theirs: Sequence[int], restic: str) -> list[Cost]:
    """Compare the growth of both stores, given their sizes before the first day and after each day."""

    def cost(what: str, days: Sequence[int], limit: float | None = None) -> Cost:
        added = ([after - before for before, after in pairwise(sizes)] for sizes in (ours, theirs))
        our_bytes, their_bytes = (statistics.fmean(by_day[day - 1] for day in days) for by_day in added)
        return Cost(what, format_mib(our_bytes), f"{restic}, {format_mib(their_bytes)}", our_bytes / their_bytes, limit)

    days = range(1, len(ours))
    all_theirs = f"{restic}, {format_mib(theirs[-1])}"
    return [
        Cost(
            f"Debian, {len(days)} days: stored",
            format_mib(ours[-1]),
            all_theirs,
            ours[-1] / theirs[-1],
            STORED_TO_RESTIC_MAX,
        ),
        cost("Debian, first day: stored", [1]),
        *([cost("Debian, day of the upgrade: stored", [UPGRADE_DAY])] if UPGRADE_DAY in days else []),
        cost("Debian, ordinary day: stored", [day for day in days[1:] if day != UPGRADE_DAY]),
    ]


async def measure(figures: Figures, disks: Disks, days: int) -> None:
    def measure_days(home: Zone, other: Zone) -> None:
        restic = _Restic(home.cluster.base)
        file = home.cluster.base / "backup.qcow2"
        backups = {}
        ours = [0]
        theirs = [0]
        for day in range(1, days + 1):
            backups[day] = back_up(home, other, partial(pieces_of, disks.snapshot(day, file)), "qcow2")
            restic.back_up(file)
            ours.append(home.stored_bytes())
            theirs.append(zones.bytes_in(restic.repository))
        ordinary = [backup for day, backup in backups.items() if day not in (1, UPGRADE_DAY)]
        figures.add_costs(*_stored_costs(ours, theirs, restic.name), *further_costs("Debian, ordinary day", ordinary))

        last = backups.pop(days)
        restores = (lambda: home.download(last.image, pieces_of(file))), partial(restic.dump, file)
        turns = [[_seconds(restore) for restore in restores] for _ in range(_RESTORES)]
        our_rate, their_rate = (last.size / statistics.median(seconds) for seconds in zip(*turns, strict=True))
        what = "Debian, last day: restore"
        dump = f"`restic dump`, {format_mib(their_rate)}/s"
        figures.add_costs(
            Cost(what, f"{format_mib(our_rate)}/s", dump, our_rate / their_rate, RESTORE_TO_RESTIC_MIN, is_minimum=True)
        )

        home.collect([backup.image for backup in backups.values()])
        for zone in (home, other):
            zone.download(last.image, pieces_of(file))
        home.upload(pieces_of(file), _FRESH, disk_format="qcow2")
        kept = home.stored_bytes()
        fresh = home.stored_bytes(_FRESH)
        what = "Debian, last day: stored, after the others were deleted"
        figures.add_costs(
            Cost(what, format_mib(kept), f"a fresh store, {format_mib(fresh)}", kept / fresh, COLLECTED_TO_FRESH_MAX)
        )

    await zones.run_in({HOME: [STORE, _FRESH], OTHER: [STORE]}, measure_days)


async def measure_compression(figures: Figures, disks: Disks, compression: str) -> None:
    """Measure what a snapshot adds to a store with its base image or predecessor, if either is compressed."""
    first = "a new server's first backup"
    further = "an ordinary day"
    # What is stored before, and what is added; each with whether it is compressed.
    cases: dict[str, tuple[tuple[str | int, bool], tuple[str | int, bool]]] = {
        first: ((BASE, False), (NEW_SERVER, False)),
        f"compressed base image: {first}": ((BASE, True), (NEW_SERVER, False)),
        f"compressed snapshot: {first}": ((BASE, False), (NEW_SERVER, True)),
        f"both compressed: {first}": ((BASE, True), (NEW_SERVER, True)),
        further: ((1, False), (2, False)),
        f"compressed snapshots: {further}": ((1, True), (2, True)),
    }
    stores = {what: f"case{number}" for number, what in enumerate(cases)}

    def compare(zone: Zone) -> None:
        def upload(store: str, disk: str | int, is_compressed: bool, base: str = "") -> str:
            plain = zone.cluster.base / "backup.qcow2"
            file = disks.compressed(disk, compression) if is_compressed else disks.snapshot(disk, plain)
            properties = {"visibility": "public"} if disk == BASE else {"instance_uuid": store}
            properties |= {"base_image_ref": Path(base).name} if disk == NEW_SERVER else {}
            return zone.upload(pieces_of(file), store, disk_format="qcow2", **properties)

        added = {}
        for what, (earlier, later) in cases.items():
            image = upload(stores[what], *earlier)
            before = zone.stored_bytes(stores[what])
            upload(stores[what], *later, image)
            added[what] = zone.stored_bytes(stores[what]) - before
            if (plain := what.rpartition(": ")[2]) != what:
                compared = f"without compression, {format_mib(added[plain])}"
                figures.add_costs(Cost(what, format_mib(added[what]), compared, added[what] / added[plain]))

    await zones.run_in({HOME: list(stores.values())}, compare)
