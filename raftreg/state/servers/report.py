"""The report on whether each Nova server can be restored.

Its cost grows with the number of zones, not of servers. Only where some copies are stale and others are not, it reads
the index entries of the smaller part.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from dataclasses import astuple, dataclass
from functools import cache, cached_property
from itertools import chain, islice
from typing import NamedTuple, cast, get_args

from raftreg.model import server_description, server_disks
from raftreg.model.recovery_points import holders, order
from raftreg.state.copies.replication import PASS
from raftreg.state.encoding.tables import View, prefix_end, unpack_row
from raftreg.state.encoding.words import uuid_text
from raftreg.state.queries import get_zone
from raftreg.state.schema import (
    AgeRange,
    DeletedBackups,
    ExemptState,
    Image,
    ServerBackup,
    ServerDrill,
    ServerRelative,
    ServerReport,
    ServerState,
    ServerSums,
    StoreScrub,
    ZoneServers,
)
from raftreg.state.servers import changes, deleted_backups, lineage, reasons, rows, verdicts
from raftreg.state.servers.rows import ALL, BY_AGE, GROUP_BYTES, GROUPS, HOURS, ROWS, TIME_BYTES, Row
from raftreg.state.servers.verdicts import EXEMPT, Group, Verdict
from raftreg.state.steps import Steps
from raftreg.state.validators.values import NUMBER_MAX

STATES: tuple[ServerState, ...] = get_args(ServerState)
ALL_STATES = (*STATES, *EXEMPT)
AGES_H = (6, 12, 24, 48, 168)
"""The upper bounds, in hours, of the histogram of recovery point ages. Ages are rounded up to the hour for it."""
STALE_S = 36 * 3600
"""The age from which a copy is stale in a zone with nightly runs: a day, and half a day to make and copy a backup."""
EXPIRY_COMMAND = "zonegw server backup --expire-only --expire-deleted 30d"
_STALE = f"its recovery point is over {STALE_S // 3600} hours old, although its zone has nightly backup runs"
_BEYOND = b"\xff" * 64
_RANKS = {"behind": b"1", "safe": b"2", "excluded": b"3", "deleted": b"4"}
# In these states it matters first whether the zones are reachable.
_COPIED = ("safe", "behind", "drill_failed", "backup_failed")
_NAMESAKES_MAX = 16
# How many recent backups are searched for the server's name. Those that a user makes between nightly runs lack it.
_NAMING_MAX = 4


@dataclass(frozen=True, slots=True)
class Selection:
    """The filters of the server report. A server must match all that are given.

    `only_in` selects the servers whose recovery point is replicated to this zone and to no other.
    """

    zones: Collection[str] = ()
    project: str | None = None
    states: Collection[str] = ()
    only_in: str | None = None


class _Range(NamedTuple):
    """The servers of one group that are reported in one state. Their index keys continue `prefix` with a position from
    `start` to before `end`.
    """

    prefix: bytes
    group: Group
    state: ServerState | ExemptState
    servers: int
    start: bytes = b""
    end: bytes = _BEYOND


class Report:
    """The recovery report for the selected servers at the time `now_us`.

    The groups of servers and their sizes are read once, from one version of the state. Each server is described as it
    is at its step.
    """

    def __init__(self, view: Callable[[], View], now_us: int, selection: Selection | None = None) -> None:
        self._current_view = view
        self._now_us = now_us
        self._selection = selection or Selection()
        self._scope = ALL if self._selection.project is None else rows.project_scope(self._selection.project)
        self._zone_problem = cache(self._find_zone_problem)
        self._ranges: list[_Range] | None = None

    @property
    def _view(self) -> View:
        return self._current_view()

    def _find_zone_problem(self, name: str | None) -> tuple[ServerState, str] | None:
        """Return why the registry can't rely on a zone now, as a server state and a message, or None if it can."""
        if name is None:
            return None
        zone = get_zone(self._view, name)
        if zone is None:
            return "unreadable", f"zone {name} is not registered"
        if "retired" in zone:
            return "zone_retired", f"zone {name} is retired"
        if not zone["live"]:
            return "zone_away", f"zone {name} has been unreachable since {reasons.format_time(zone['since'])}"
        problem = rows.health_report_of(self._view, zone["zone"])["problem"]
        source = f"zone {name}" if problem == rows.NOT_COMPARED else f"zone {name} reports"
        return None if problem is None else ("unreadable", f"{source}: {problem}")

    def _state(self, group: Group) -> tuple[ServerState | ExemptState, str | None]:
        """Return the state to report for a group of servers, given the zones' health, and the reason if a zone is the
        cause.
        """
        home_problem = self._zone_problem(group.zone)
        holder_problems = [self._zone_problem(zone) for zone in group.holders]
        is_copied = group.state in _COPIED or (group.state in ("volumes", "vtpm") and group.holders)
        if (
            home_problem
            and home_problem[0] == "zone_retired"
            and (is_copied or group.state in ("no_rule", "no_backup"))
        ):
            advice = "restore the server elsewhere, then forget it" if group.holders else "no other zone has a backup"
            return home_problem[0], f"{home_problem[1]}: {advice}"
        if is_copied:
            first = holder_problems[0] if holder_problems else None
            if first and None not in holder_problems:
                state: ServerState = "zone_away" if first[0] == "zone_away" else "unreadable"
                return state, f"its copy may be lost: {first[1]}"
            if home_problem and home_problem[0] == "zone_away":
                return home_problem[0], f"{home_problem[1]}; later backups are unknown"
        return group.state, None

    @cached_property
    def _last_runs(self) -> dict[str, int]:
        return dict(rows.last_runs(self._view))

    def _stale_before_s(self, zone: str | None) -> int:
        """Return the time before which the recovery points of a zone's servers are stale; 0 without nightly runs."""
        return max(0, self._now_us // 1_000_000 - STALE_S) if zone in self._last_runs else 0

    def _split_stale(self, safe: _Range) -> tuple[_Range, _Range]:
        """Divide a group of safe servers into those whose copy is stale, and the others. Either part may be empty."""
        bound = self._stale_before_s(safe.group.zone).to_bytes(TIME_BYTES, "big")
        older = self._view.scan(safe.prefix, safe.prefix + bound)
        newer = self._view.scan(safe.prefix + bound, safe.prefix + _BEYOND)
        stale = 0
        for _ in older:
            if next(newer, None) is None:  # both parts are read in step, so the newer one has this many entries
                stale = safe.servers - stale
                break
            stale += 1
        stale = max(0, min(stale, safe.servers))  # the group may have changed since it was counted
        return (
            safe._replace(state="stale", servers=stale, end=bound),
            safe._replace(servers=safe.servers - stale, start=bound),
        )

    def _read_ranges(self) -> Steps[list[_Range]]:
        if self._ranges is None:
            wanted = self._selection.states or ALL_STATES
            ranges: list[_Range] = []
            for whole in self._selected_groups():
                if whole and whole.state == "safe" and whole.group.zone in self._last_runs:
                    ranges += self._split_stale(whole)
                elif whole:
                    ranges.append(whole)
                yield
            self._ranges = [part for part in ranges if part.servers and part.state in wanted]
        return self._ranges

    def _selected_groups(self) -> Iterator[_Range | None]:
        """Yield each group of servers, or None in its place if it fails the filters other than `states`."""
        view = self._view
        prefix = GROUPS + self._scope
        wanted = self._selection
        stored = []
        for key, packed in view.scan(prefix, prefix + _BEYOND):
            # Only the row for all servers has the group's fields.
            of_all = packed if self._scope == ALL else view.get(GROUPS + ALL + key[-GROUP_BYTES:])
            stored.append((key, packed, of_all or b""))
        for key, packed, of_all in stored:
            count = unpack_row(packed)[0]
            group_fields = unpack_row(of_all)[1:]
            group = Group(*group_fields)
            is_elsewhere = wanted.zones and group.zone not in wanted.zones
            if is_elsewhere or (wanted.only_in and [wanted.only_in] != group.holders):
                yield None
                continue
            state, _ = self._state(group)
            yield _Range(BY_AGE + self._scope + key[-GROUP_BYTES:], group, state, count)

    def _age_s(self, time_us: int) -> int:
        return max(0, self._now_us - time_us) // 1_000_000

    def _is_restorable(self, group: Group) -> bool:
        return group.state != "owner_unknown" and None in map(self._zone_problem, group.holders)

    def sums(self) -> Steps[ServerSums]:
        """Return the totals of the selected servers, overall and by zone. `ages` is filled only if no filter is set."""
        zones: dict[str, ZoneServers] = {}
        total = _no_servers()
        doubtful = 0
        for prefix, group, state, count, start, _ in (yield from self._read_ranges()):
            yield
            oldest = self._view.first_key(prefix + start)
            if not oldest.startswith(prefix):  # the servers have moved to other groups during a pause
                oldest = prefix + (self._now_us // 1_000_000).to_bytes(TIME_BYTES, "big")
            made_s = int.from_bytes(oldest[len(prefix) :][:TIME_BYTES], "big")
            is_restorable = self._is_restorable(group)
            if made_s and not is_restorable:
                doubtful += count
            zone = group.zone or ""
            if zone not in zones:
                zones[zone] = _no_servers()
            space = deleted_backups.of_group(self._view, self._scope, prefix[-GROUP_BYTES:])
            for sums in (total, zones[zone]):
                if space.images:
                    sums["deleted_backups"] = _plus(sums.get("deleted_backups"), space)
                if state == "deleted" or state == "excluded":
                    sums["exempt"][state] += count
                    continue
                sums["servers"] += count
                sums["states"][state] += count
                if is_restorable:
                    sums["oldest_s"] = max(sums["oldest_s"] or 0, self._age_s(made_s * 1_000_000))
                else:
                    sums["without_copy"] += count
        wanted = self._selection
        is_of_zones = not (wanted.project or wanted.states or wanted.only_in)
        for zone, ended_us in self._last_runs.items():
            if zone in zones or (is_of_zones and zone in (wanted.zones or [zone])):
                age_s = self._age_s(ended_us)
                zones.setdefault(zone, _no_servers())["last_run_s"] = age_s
                total["last_run_s"] = max(total["last_run_s"] or 0, age_s)
            yield
        is_filtered = any(astuple(self._selection))
        ages = [] if is_filtered else self._ages(total["servers"] - total["without_copy"], doubtful)
        applying = self._view.get(PASS) is not None or changes.has_work(self._view)
        result = cast(ServerSums, {**total, "zones": dict(sorted(zones.items())), "ages": ages, "applying": applying})
        if "deleted_backups" in result:
            result["expiry_command"] = EXPIRY_COMMAND
        return result

    def _ages(self, servers: int, doubtful: int) -> list[AgeRange]:
        """Return the histogram of the recovery point ages of the restorable `servers`.

        The hourly counters also include `doubtful` servers, whose copies can't be restored now. They are subtracted
        from the youngest ranges, so the result never looks better than reality.
        """
        now_h = self._now_us / 3_600_000_000
        counts = Counter[int]()
        first = HOURS + max(1, math.ceil(now_h - AGES_H[-1])).to_bytes(4, "big")
        for key, row in self._view.scan(first, prefix_end(HOURS), reverse=True):
            age_h = now_h - int.from_bytes(key.removeprefix(HOURS), "big")
            (count,) = unpack_row(row)
            bound_h = next((max_h for max_h in AGES_H if age_h <= max_h), 0)
            counts[bound_h] += max(0, count - doubtful)
            doubtful = max(0, doubtful - count)
        ranges: list[AgeRange] = [{"max_s": max_h * 3600, "servers": counts[max_h]} for max_h in AGES_H]
        return [*ranges, {"max_s": None, "servers": servers - sum(counts[max_h] for max_h in AGES_H)}]

    def page(self, after: bytes, rows_max: int) -> Steps[tuple[list[ServerReport], bytes | None]]:
        """Return a page of the selected servers, and the next `after`, or None at the end.

        Servers at risk come first, then those that are behind, safe and exempt. Within each class, servers without a
        copy come first, then those with the oldest copy. A server that changes its place meanwhile may be missing, as
        between two pages.
        """

        def following(part: _Range) -> list[tuple[bytes, _Range]]:
            rank = _RANKS.get(part.state, b"0")
            start = max(part.start, after[1:] + b"\x00" if rank == after[:1] else b"")
            key = self._view.first_key(part.prefix + start)
            is_in_range = key.startswith(part.prefix) and key < part.prefix + part.end
            return [(rank + key.removeprefix(part.prefix), part)] if rank >= after[:1] and is_in_range else []

        heads: list[tuple[bytes, _Range]] = []
        for part in (yield from self._read_ranges()):
            heads += following(part)
            yield
        heapq.heapify(heads)
        servers: dict[bytes, ServerReport] = {}
        while heads and len(servers) < rows_max:
            after, part = heapq.heappop(heads)
            if self._view.get(part.prefix + after[1:]) is not None:  # it may have moved during a pause
                key = rows.key_in(self._scope, part.prefix[-GROUP_BYTES:] + after[1:])
                row = rows.read(self._view, key)
                server = servers[key] = self._describe(row)
                # `server forget` must see a last copy.
                if row.last and not (server["copy"] and server["copy"]["deleted"]):
                    server["backups"] = self._backups(row)
            for head in following(part):
                heapq.heappush(heads, head)
            yield
        return list(servers.values()), after if heads else None

    def with_id(self, server: str) -> list[ServerReport]:
        """Return the reports of the servers with this ID, each with its list of backups.

        There are several, up to `_NAMESAKES_MAX`, only if projects claim the same ID.
        """
        prefix = ROWS + rows.id_key(server)
        reports = []
        for key, _ in islice(self._view.scan(prefix, prefix + _BEYOND), _NAMESAKES_MAX):
            row = rows.read(self._view, key.removeprefix(ROWS))
            report = self._describe(row)
            report["backups"] = self._backups(row)
            report["notes"] += reasons.notes_on_other_volumes(self._images(row), report["disks"])
            reports.append(report)
        return [report for report in reports if self._selection.project in (None, report["project"])]

    def _images(self, row: Row) -> list[Image]:
        """Return the server's backups and last copies, newest first."""
        return sorted((*row.images(self._view), *row.last_copies(self._view)), key=order)[::-1]

    def _backups(self, row: Row) -> list[ServerBackup]:
        return [_backup(row, image) for image in self._images(row)]

    def _describe(self, row: Row) -> ServerReport:
        verdict = verdicts.evaluate(self._view, row)
        state, reason = self._state(verdict.group)
        reason = reason or reasons.reason(self._view, row, verdict)
        is_left_out = state == "deleted" and verdict.deleted_s is not None
        if verdict.point and all(map(self._zone_problem, verdict.group.holders)):
            older = verdicts.evaluate(self._view, row, lambda zone: not self._zone_problem(zone))
            if older.point:
                verdict = older
        notes = list(reasons.notes(self._view, verdict))
        is_stale = verdict.point and verdict.taken_us // 1_000_000 < self._stale_before_s(verdict.group.zone)
        if is_stale and state == "safe":
            state = "stale"
            reason = _STALE
        elif is_stale and state not in EXEMPT:
            notes.append(_STALE)
        server, project = verdict.server
        group = verdict.group
        point = verdict.point
        newest = next((image for image in verdict.latest if not row.is_last(image)), verdict.newest)
        report: ServerReport = {
            "server": server,
            "name": self._name(row, verdict),
            "project": project,
            "zone": group.zone,
            "state": state,
            "reason": reason,
            "newest": _backup(row, newest) if newest and row.backups else None,
            "copy": _copy(row, verdict) if point else None,
            "age_s": self._age_s(verdict.taken_us) if point else None,
            "disks": [image["uuid"] for image in point],
            "quiesced": _was_quiesced(point[0]) if point else None,
            "notes": notes,
            "restorable": self._is_restorable(group) and not is_left_out,
            "drill": None if row.drill is None else _drill(row.drill),
            "scrubs": self._scrubs(verdict),
        }
        if (space := deleted_backups.of_server(self._view, row.key)).images:
            report["deleted_backups"] = _plus(None, space)
        if relatives := list(self._relatives(row, verdict)):
            report["relatives"] = relatives
            report["notes"] += map(reasons.describe_relative, relatives)
        return report

    def _relatives(self, row: Row, verdict: Verdict) -> Iterator[ServerRelative]:
        for key, relation in lineage.relatives(self._view, row.key).items():
            other_row = rows.read(self._view, key)
            if other_row.is_listed:
                other = verdicts.evaluate(self._view, other_row)
                yield {
                    "server": other.server[0],
                    "zone": other.group.zone,
                    "relation": relation,
                    "runs_twice": self._may_run(verdict) and self._may_run(other),
                }

    def _may_run(self, verdict: Verdict) -> bool:
        problem = self._zone_problem(verdict.group.zone)
        if problem and problem[0] in ("zone_away", "zone_retired"):
            return False
        is_missing = verdict.finding is not None and verdict.finding["result"] in ("deleted", "unknown")
        return not is_missing and verdict.group.state != "deleted"

    def _scrubs(self, verdict: Verdict) -> list[StoreScrub]:
        active = [copy for image in verdict.point for copy in image["locations"] if copy["status"] == "active"]
        return [
            {"zone": zone, "store": store, "verified_at": rows.verified_in(self._view, zone).get(store)}
            for zone in verdict.group.holders
            for store in sorted({copy["store"] for copy in active if copy["zone"] == zone})
        ]

    def _name(self, row: Row, verdict: Verdict) -> str | None:
        if verdict.finding and verdict.finding["name"]:
            return verdict.finding["name"]
        older = Row(row.key, row.backups[1:_NAMING_MAX]).images(self._view)
        images = chain(filter(None, [verdict.newest]), older, verdict.point)
        names = (server_description.name_of(image["properties"], image["created_at"] / 1e6) for image in images)
        return next(filter(None, names), None)


def _no_servers() -> ZoneServers:
    return {
        "servers": 0,
        "states": dict.fromkeys(STATES, 0),
        "without_copy": 0,
        "oldest_s": None,
        "exempt": dict.fromkeys(EXEMPT, 0),
        "last_run_s": None,
    }


def _plus(total: DeletedBackups | None, space: deleted_backups.Space) -> DeletedBackups:
    """Add the space of further backups to a total. The sizes stop at the highest number that JSON carries exactly."""
    if total:
        space = space.plus(deleted_backups.Space(**total))
    return {
        "images": space.images,
        "size": min(space.size, NUMBER_MAX),
        "copies_size": min(space.copies_size, NUMBER_MAX),
    }


def _backup(row: Row, image: Image) -> ServerBackup:
    return {
        "uuid": image["uuid"],
        "name": image["name"],
        "created_at": image["created_at"],
        "zones": holders(image),
        "deleted": row.is_last(image),
        "disk": image.get("backup_of", {}).get("disk", "1/1"),
    }


def _copy(row: Row, verdict: Verdict) -> ServerBackup:
    is_deleted = any(map(row.is_last, verdict.point))
    return {**_backup(row, verdict.point[0]), "zones": verdict.group.holders, "deleted": is_deleted}


def _was_quiesced(root: Image) -> bool | None:
    return server_disks.was_quiesced(root["properties"], root["created_at"] / 1e6)


def _drill(drill: rows.Drill) -> ServerDrill:
    return {
        "passed": drill.failure is None,
        "failure": drill.failure,
        "time": drill.time_s * 1_000_000,
        "zone": drill.zone,
        "backup": uuid_text(drill.backup),
    }
