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
from ops.bench.dedup.backup import back_up, further_costs, mib
from ops.bench.dedup.debian import BASE, NEW_SERVER, UPGRADE_DAY, Disks
from ops.bench.dedup.zones import HOME, OTHER, STORE, Zone, pieces_of
from ops.bench.targets import Cost, Figures

# A week takes about 0.86 of restic's bytes. That varies, since each of its repositories cuts at other places.
STORED_TO_RESTIC_MAX, RESTORE_TO_RESTIC_MIN, COLLECTED_TO_FRESH_MAX = 0.9, 1.5, 1.3
_FRESH = "fresh"
_RESTORES = 3


class _Restic:
    """With its default settings."""

    def __init__(self, directory: Path) -> None:
        self.repository, password = directory / "restic", directory / "restic-password"
        password.write_text("bench", encoding="utf-8")
        options = f"--repo={self.repository}", f"--password-file={password}", f"--cache-dir={directory / 'cache'}"
        self._command = [programs.installed("restic", "restic"), "--quiet", *options]
        self.name = f"restic {programs.run([self._command[0], 'version']).split()[1]}"
        programs.run([*self._command, "init"])

    def back_up(self, file: Path) -> None:
        programs.run([*self._command, "backup", "--force", file])

    def dump(self, file: Path) -> None:
        with subprocess.Popen([*self._command, "dump", "latest", str(file)], stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            zones.compare(process.stdout, pieces_of(file))


def _seconds(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def _stored_costs(ours: Sequence[int], theirs: Sequence[int], restic: str) -> list[Cost]:
    """From the sizes of both stores before the first day, and after each."""

    def cost(what: str, days: Sequence[int], most: float | None = None) -> Cost:
        added = ([after - before for before, after in pairwise(sizes)] for sizes in (ours, theirs))
        we, they = (statistics.fmean(by_day[day - 1] for day in days) for by_day in added)
        return Cost(what, mib(we), f"{restic}, {mib(they)}", we / they, most)

    days, all_theirs = range(1, len(ours)), f"{restic}, {mib(theirs[-1])}"
    return [
        Cost(
            f"Debian, {len(days)} days: stored", mib(ours[-1]), all_theirs, ours[-1] / theirs[-1], STORED_TO_RESTIC_MAX
        ),
        cost("Debian, first day: stored", [1]),
        *([cost("Debian, day of the upgrade: stored", [UPGRADE_DAY])] if UPGRADE_DAY in days else []),
        cost("Debian, ordinary day: stored", [day for day in days[1:] if day != UPGRADE_DAY]),
    ]


async def measure(figures: Figures, disks: Disks, days: int) -> None:
    def week(home: Zone, other: Zone) -> None:
        restic, file = _Restic(home.cluster.base), home.cluster.base / "backup.qcow2"
        backups, ours, theirs = {}, [0], [0]
        for day in range(1, days + 1):
            backups[day] = back_up(home, other, partial(pieces_of, disks.snapshot(day, file)), "qcow2")
            restic.back_up(file)
            ours.append(home.stored())
            theirs.append(zones.bytes_in(restic.repository))
        ordinary = [backup for day, backup in backups.items() if day not in (1, UPGRADE_DAY)]
        figures.add_costs(*_stored_costs(ours, theirs, restic.name), *further_costs("Debian, ordinary day", ordinary))

        last = backups.pop(days)
        restores = (lambda: home.download(last.image, pieces_of(file))), partial(restic.dump, file)
        turns = [[_seconds(restore) for restore in restores] for _ in range(_RESTORES)]
        we, they = (last.size / statistics.median(seconds) for seconds in zip(*turns, strict=True))
        what, dump = "Debian, last day: restore", f"`restic dump`, {mib(they)}/s"
        figures.add_costs(Cost(what, f"{mib(we)}/s", dump, we / they, RESTORE_TO_RESTIC_MIN, is_minimum=True))

        home.collect([backup.image for backup in backups.values()])
        for zone in (home, other):
            zone.download(last.image, pieces_of(file))
        home.upload(pieces_of(file), _FRESH, disk_format="qcow2")
        kept, fresh = home.stored(), home.stored(_FRESH)
        what = "Debian, last day: stored, after the others were deleted"
        figures.add_costs(Cost(what, mib(kept), f"a fresh store, {mib(fresh)}", kept / fresh, COLLECTED_TO_FRESH_MAX))

    await zones.run_in({HOME: [STORE, _FRESH], OTHER: [STORE]}, week)


async def measure_compression(figures: Figures, disks: Disks, compression: str) -> None:
    """What a snapshot adds to a store that has its base image, or the day before, if one or both are compressed."""
    first, further = "a new server's first backup", "an ordinary day"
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
            of = {"visibility": "public"} if disk == BASE else {"instance_uuid": store}
            of |= {"base_image_ref": Path(base).name} if disk == NEW_SERVER else {}
            return zone.upload(pieces_of(file), store, disk_format="qcow2", **of)

        added = {}
        for what, (earlier, later) in cases.items():
            image = upload(stores[what], *earlier)
            before = zone.stored(stores[what])
            upload(stores[what], *later, image)
            added[what] = zone.stored(stores[what]) - before
            if (plain := what.rpartition(": ")[2]) != what:
                compared = f"without compression, {mib(added[plain])}"
                figures.add_costs(Cost(what, mib(added[what]), compared, added[what] / added[plain]))

    await zones.run_in({HOME: list(stores.values())}, compare)
