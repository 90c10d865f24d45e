"""Checks guarantee P12: a server that was reported safe can be restored, from the reported backup or a later one.

A *home* zone makes the backups, and a *target* zone copies them. The registry reports a server as *safe* if a
replication rule covers its newest backup, and another zone can read that backup.

Kinds of operations, beside `upload` and `delete`:

    create        uuid, server, rule              a backup; the order of these operations is that of the backups
    set-rule      rule, keep_s                    the retention period; 0 for a deleted rule
    report        -> safe, copies                 the safe servers; and by server, its recovery point
    target-disks  -> backups                      the backups whose data are on the target's disks
    give-up       server                          all its backups are about to be deleted on purpose
    burn                                          the home zone is destroyed
    plan          -> copies                       by server, the backup that the planner chooses in the target
    restore       server, backup, way -> sha512   its owner reads the backup in the target, in each of the `WAYS`
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace

from chaos.checker.history import Operation
from chaos.checker.results import Check

SET_RULE = "set-rule"
REPORT = "report"
DISKS = "target-disks"
GIVE_UP = "give-up"
BURN = "burn"
RESTORE = "restore"
PLAN = "plan"
WAYS = BY_UUID, UNDELETED = "by its UUID", "after undelete"


class _Backups:
    """An index of the servers workload's operations, shared by the checks of this module.

    `named` maps server -> backup -> the first report that listed the server as safe with this backup.
    """

    def __init__(self, operations: Sequence[Operation]) -> None:
        self.by_kind: dict[str, list[Operation]] = defaultdict(list)
        for operation in operations:
            is_relevant = operation.acknowledged if operation.kind in (REPORT, DISKS) else operation.possible
            if is_relevant:
                self.by_kind[operation.kind].append(operation)
        self.created = {
            operation.asked["uuid"]: operation for operation in self.by_kind["create"] if "server" in operation.asked
        }
        self.deleted = {operation.asked["uuid"]: operation for operation in reversed(self.by_kind["delete"])}
        self.given_up = {operation.asked["server"]: operation for operation in self.by_kind[GIVE_UP]}
        self.named: dict[str, dict[str, Operation]] = defaultdict(dict)
        for report in self.by_kind[REPORT]:
            for server in report.answered["safe"]:
                self.named[server].setdefault(report.answered["copies"][server], report)

    def rank(self, backup: str) -> int:
        """Return a sort key for the order in which backups were created: a newer backup has a higher rank."""
        return self.created[backup].number

    def newest_on(self, disks: Operation) -> dict[str, int]:
        """Return, for each server, the `rank` of its newest backup in one listing of the target zone's disks."""
        oldest_first = sorted(disks.answered["backups"], key=self.rank)
        return {self.created[backup].asked["server"]: self.rank(backup) for backup in oldest_first}

    def least_keep_s(self, backup: str, until: float) -> float:
        """Return the shortest retention period that the backup's rule may have had between its creation and `until`."""
        create = self.created[backup]
        rule_changes = [change for change in self.by_kind[SET_RULE] if change.asked["rule"] == create.asked["rule"]]
        earlier = [change for change in rule_changes if change.precedes(create)]
        later = [change for change in rule_changes if not change.precedes(create) and change.invoked < until]
        return float(min(change.asked["keep_s"] for change in (*earlier[-1:], *later)))


def check_servers(operations: Sequence[Operation]) -> list[Check]:
    """Check that servers which were reported safe survive the loss of their zone.

    Returns no checks for a run without the servers workload.
    """
    run = _Backups(operations)
    if not run.by_kind[SET_RULE]:
        return []
    if not run.by_kind[BURN]:  # the run has ended early
        return [replace(check, is_partial=True) for check in (_check_always_copied(run), _check_retention(run))]
    return [
        _check_restored(run),
        _check_planner_agrees(run),
        _check_always_copied(run),
        _check_retention(run),
        _check_removed(run),
        _check_critical_case(run),
    ]


def _check_restored(run: _Backups) -> Check:
    check = Check("safe servers are restored after the loss of their zone", "P12")
    stored = {upload.asked["uuid"]: upload.asked["sha512"] for upload in run.by_kind["upload"]}
    reads = {(read.asked["server"], read.asked["way"]): read for read in run.by_kind[RESTORE] if read.acknowledged}
    for server in sorted(run.named.keys() - run.given_up.keys()):
        named = max(run.named[server], key=run.rank)
        was_safe = f"server {server} was safe with {named}"
        first = reads.get((server, BY_UUID))
        ways = WAYS if first and first.asked["backup"] in run.deleted else (BY_UUID,)
        for way in ways:
            read = reads.get((server, way))
            if read is None:
                check.reject(f"{was_safe}, but no backup was read {way}", run.named[server][named].number)
                continue
            backup = read.asked["backup"]
            if run.rank(backup) < run.rank(named):
                check.reject(f"{was_safe}, but was restored from the older {backup}", read.number)
            else:
                is_right = run.created[backup].asked["server"] == server and read.answered["sha512"] == stored[backup]
                check.verify(is_right, f"{was_safe}, but wrong data were read {way}", read.number)
    return check


def _check_planner_agrees(run: _Backups) -> Check:
    check = Check("the planner chooses the recovery points that the report names", "P12")
    for plan in (operation for operation in run.by_kind[PLAN] if operation.acknowledged):
        for report in [operation for operation in run.by_kind[REPORT] if operation.precedes(plan)][-1:]:
            for server in sorted({create.asked["server"] for create in run.created.values()}):
                named = report.answered["copies"].get(server)
                chosen = plan.answered["copies"].get(server)
                sentence = f"the report names {named} for server {server}, and the planner chooses {chosen}"
                check.verify(named == chosen, sentence, report.number, plan.number)
    return check


def _check_always_copied(run: _Backups) -> Check:
    """Check that, once a server was reported safe, the target zone always had the reported backup or a later one.

    The home zone may be lost at any time. If all of a server's backups are deleted on purpose, this must hold for the
    rule's retention period.
    """
    check = Check("the other zone always has a safe server's backup", "P12")
    samples = [(disks, run.newest_on(disks)) for disks in run.by_kind[DISKS]]
    for server, reports in run.named.items():
        end = run.given_up[server].invoked if server in run.given_up else math.inf
        waiting = list(reports.items())[::-1]
        named = None
        for disks, newest in samples:
            while waiting and waiting[-1][1].precedes(disks):
                named = max(filter(None, (named, waiting.pop()[0])), key=run.rank)
            if named is None:
                continue
            if disks.completed > end and disks.completed > end + run.least_keep_s(named, disks.completed):
                break
            if newest.get(server, 0) < run.rank(named):
                sentence = f"server {server} was safe with {named}; then the target had neither that nor a later backup"
                check.reject(sentence, reports[named].number, disks.number)
                break
            check.accept(disks.number)
    return check


def _check_retention(run: _Backups) -> Check:
    """Check that the copy of a deleted backup stayed in the target zone for its rule's retention period.

    Changes to the rule or the image after a report has named the backup must not shorten that period.
    """
    check = Check("a deleted backup stays for its rule's retention period", "P12")
    for backup, report in (pair for reports in run.named.values() for pair in reports.items()):
        if backup not in run.deleted:
            continue
        keep_s = run.least_keep_s(backup, report.completed)
        if not keep_s:
            continue
        delete = run.deleted[backup]
        due = (
            disks
            for disks in run.by_kind[DISKS]
            if report.precedes(disks) and disks.completed < delete.invoked + keep_s
        )
        if without := next((disks for disks in due if backup not in disks.answered["backups"]), None):
            after = f"{without.completed - delete.invoked:.1f} s after its delete"
            check.reject(f"backup {backup} has a retention period of {keep_s:g} s, but was gone {after}", delete.number)
        else:
            check.accept(delete.number)
    return check


def _check_removed(run: _Backups) -> Check:
    check = Check("the copies of a server that is given up are removed", "P12")
    for disks in run.by_kind[DISKS][-1:]:
        for server in run.given_up.keys() & run.named.keys():
            left = sorted(run.named[server].keys() & disks.answered["backups"])
            check.verify(
                not left,
                f"server {server} had all its backups deleted, but the target zone still has {left}",
                disks.number,
            )
    return check


def _check_critical_case(run: _Backups) -> Check:
    """Check that the run tested the critical case: when the home zone was destroyed, the target zone had none of the
    undeleted backups of some server that had been reported safe.

    Without such a server, the run did not depend on retained copies.
    """
    check = Check("the zone is lost between a rotation and a copy", "P12")
    for burn in run.by_kind[BURN]:
        for disks in [listing for listing in run.by_kind[DISKS] if burn.precedes(listing)][:1]:
            newest = run.newest_on(disks)
            for server in run.named.keys() - run.given_up.keys():
                own = [backup for backup, create in run.created.items() if create.asked["server"] == server]
                undeleted = [run.rank(backup) for backup in own if backup not in run.deleted]
                check.verified += newest.get(server, 0) < min(undeleted, default=0)
    if not check.verified:
        check.unknown.append("no safe server was between its rotation and the next copy when the zone was destroyed")
    return check
