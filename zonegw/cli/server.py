"""`zonegw server`: backs up a zone's Nova servers, and restores them in another zone."""

from __future__ import annotations

import argparse
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from raftreg.service import handwritten_files, human_values, mistakes
from raftreg.service.printing import PlainTable, printable, progress_console
from zonegw.cli.connection import Commands, add_login, add_noun, show
from zonegw.errors import ConfigError
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import FAILED, SKIPPED, Job, Outcome, run_jobs
from zonegw.servers.model.retention import KEPT, Decision, Policy

if TYPE_CHECKING:
    from zonegw.servers.cloud import Cloud
    from zonegw.servers.restore.network_setup import Creation
    from zonegw.servers.restore.plan import Plan, Wanted

EXIT_SKIPPED = 5
_DRILL_COUNT_DEFAULT = 5
_RESTORE_TIMEOUT_S = 7200
_DRILL_TIMEOUT_S = 1800
_EXAMPLES = """\
  zonegw server backup --os-cloud fra --volumes
  zonegw server backup --os-cloud fra --project shop --tag nightly --keep 14
  zonegw server backup --os-cloud fra --keep-daily 7 --keep-weekly 4 --dry-run
  zonegw server backup --os-cloud fra --type before-upgrade --min-age 0 web
  zonegw server restore --os-cloud ams --from fra --dry-run
  zonegw server restore --os-cloud ams --from fra --map fra.toml
  zonegw server restore --os-cloud ams --from fra --create-networks --floating-ips
  zonegw server restore --os-cloud ams --from fra --networks-only
  zonegw server restore --os-cloud ams --from fra --at 2026-01-31T12:00Z web
  zonegw server restore --os-cloud ams --from fra --drill
"""


def add(commands: Commands) -> None:
    verbs = add_noun(commands, "server", "back up this zone's servers, or restore those of another zone", _EXAMPLES)
    add = _verb(verbs, "backup", "back up the servers, and delete their oldest backups; it can be repeated", _backup)
    add("--volumes", action="store_true", help="also back up unencrypted Cinder volumes, boot and attached")
    add("--tag", action="append", default=[], help="only servers with this tag; if repeated, all tags must match")
    text = "only servers with this metadata; if repeated, all pairs must match"
    add("--metadata", action="append", default=[], type=_pair, metavar="KEY=VALUE", help=text)
    add("--availability-zone", metavar="NAME", help="only servers in this Nova availability zone")
    add(
        "--exclude",
        action="append",
        default=[],
        metavar="SERVER",
        help="skip the server with this name or ID; may be repeated",
    )
    text = "skip servers with this tag, like those tagged zonegw-no-backup, unless given as SERVER; may be repeated"
    add("--exclude-tag", action="extend", type=lambda tags: tags.split(","), default=[], metavar="TAG", help=text)
    text = "a label for the backups; each type is rotated separately; default: scheduled"
    add("--type", default="scheduled", type=_word, metavar="WORD", help=text)
    text = f"keep each server's last N backups of this type; default: {KEPT}, unless another keep option is given"
    add("--keep", "--keep-last", default=0, type=_count, metavar="N", help=text)
    for option, periods in (("daily", "days"), ("weekly", "weeks"), ("monthly", "months")):
        text = f"keep the newest backup in each of the last N {periods} that have one, in UTC"
        add(f"--keep-{option}", default=0, type=_count, metavar="N", help=text)
    text = "delete the backups of this type once their server has been deleted for so long, like 30d; default: never"
    add("--expire-deleted", type=_expiry, metavar="AGE", help=text)
    text = "skip a server whose last backup of this type is younger than AGE; default: 12h"
    add("--min-age", default="12h", type=_duration, metavar="AGE", help=text)
    add("--per-host", default=2, type=_count, metavar="N", help="concurrent backups per compute host; default: 2")
    add("--timeout", default="6h", type=_timeout, metavar="TIME", help="time limit per server and step; default: 6h")
    add("--deadline", default="20h", type=_timeout, metavar="TIME", help="time limit for all servers; default: 20h")
    add("--dry-run", action="store_true", help="only show what would be backed up, kept and deleted, and why")

    add = _verb(verbs, "restore", "start a lost zone's servers here from their backups; it can be repeated", _restore)
    add("--from", dest="zone", required=True, metavar="ZONE", help="the zone in which the backups were made")
    add("--dry-run", action="store_true", help="only show the restore plan, and what this zone lacks for it")
    text = "take the last backups before this time, like 2026-01-31T12:00Z or '2026-01-31 13:00+01:00'"
    add("--at", type=_time, metavar="TIME", help=text)
    text = "also use retained copies of deleted backups, and copies that are in the lost zone's storage"
    add("--any-copy", action="store_true", help=text)
    add(
        "--map",
        type=Path,
        metavar="FILE",
        help="TOML file that maps the old names of flavors, networks, security groups, server groups and volume types "
        "to this zone's",
    )
    text = "create the networks, subnets, routers, security groups and server groups that this zone lacks"
    add("--create-networks", action="store_true", help=text)
    text = "as --create-networks, but start no server; this also works while the other zone is alive"
    add("--networks-only", action="store_true", help=text)
    add(
        "--floating-ips",
        action="store_true",
        help="assign a new floating IP for each one that a server had, and list the old and new addresses",
    )
    text = "restore the chosen servers even if their networks or security groups here allow more traffic than before"
    add("--accept-exposure", action="store_true", help=text)
    add(
        "--flavor",
        metavar="NAME",
        help="flavor for servers whose backups don't record it; default: the smallest that fits, preferably without "
        "extra specs",
    )
    add(
        "--network", metavar="NAME", help="network for servers whose backups don't record their networks; default: none"
    )
    text = (
        "trust this project's backups of other projects' servers; may be repeated. The login's project is always "
        "trusted"
    )
    add("--admin-project", action="append", default=[], metavar="PROJECT", help=text)
    add("--availability-zone", metavar="NAME", help="the Nova availability zone for the new servers")
    add("--force", action="store_true", help="restore even if the source zone is alive; its servers may then run twice")
    add("--drill", action="store_true", help="boot some servers without networks, remove them, and record the result")
    text = f"with --drill: boot this many random servers; default: {_DRILL_COUNT_DEFAULT}, or all that are named"
    add("--count", type=_count, metavar="N", help=text)
    text = "with --drill: console text that proves a boot; '' trusts Nova's ACTIVE; default: login:"
    add("--expect", type=_pattern, metavar="REGEX", help=text)
    add("--timeout", type=_timeout, metavar="TIME", help="time limit per server and step; default: 2h, in a drill 30m")


def _verb(verbs: Commands, name: str, text: str, run: Callable[[argparse.Namespace], int]) -> Callable[..., object]:
    """Add a `zonegw server` subcommand with the shared options, and return its `add_argument` method.

    There is no `--config`: these commands need no zonegw.toml, and run on any machine that reaches the zone's APIs.
    """
    parser: argparse.ArgumentParser = verbs.add_parser(name, help=text, description=f"{text[0].upper()}{text[1:]}.")
    parser.set_defaults(run=run)
    login = parser.add_argument_group("login").add_argument
    add_login(login)
    login(
        "--role",
        default="member",
        help="the role that the logged-in user needs in the servers' projects; granted if missing; default: member",
    )
    add = parser.add_argument
    add("servers", nargs="*", metavar="SERVER", help="a server's name or ID; default: all servers")
    add("--project", action="append", default=[], help="only the servers of this project (name or ID); may be repeated")
    add("--parallel", default=16, type=_count, metavar="N", help="servers to process concurrently; default: 16")
    add("--json", action="store_true", help="print one JSON document")
    return add


def _count(text: str) -> int:
    if not re.fullmatch(r"[1-9]\d{0,5}", text, re.ASCII):
        raise argparse.ArgumentTypeError(f"{text!r:.40} is not a number from 1 to 999999")
    return int(text)


def _word(text: str) -> str:
    if not re.fullmatch(r"[\w-]{1,32}", text, re.ASCII):
        raise argparse.ArgumentTypeError(f"{text!r:.40} is not a word of up to 32 letters, digits and dashes")
    return text


def _pair(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not (key and equals):
        raise argparse.ArgumentTypeError(f"{text!r:.60} is not KEY=VALUE")
    return key, value


def _duration(text: str) -> int:
    try:
        return human_values.duration_s(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _expiry(text: str) -> int:
    seconds = _duration(text)
    if seconds and handwritten_files.plain(text).strip().isdigit():
        raise argparse.ArgumentTypeError(f"{text!r} needs a unit, as in {seconds}d")
    if re.fullmatch(r"\d+ *m", handwritten_files.plain(text).strip().lower()):
        raise argparse.ArgumentTypeError(f"{text!r} may mean minutes or months: write days, as in 30d")
    return seconds


def _timeout(text: str) -> int:
    if not (seconds := _duration(text)):
        raise argparse.ArgumentTypeError("the time limit must not be 0: give a time like 30m or 1d")
    return seconds


def _time(text: str) -> float:
    with suppress(ValueError, OverflowError):
        time = datetime.fromisoformat(re.sub(r" ?(UTC|Z)$", "Z", handwritten_files.plain(text).strip().upper()))
        if time.tzinfo is not None:
            return time.timestamp()
    raise argparse.ArgumentTypeError(f"{text!r:.60} is not a time with its time zone, like 2026-01-31T12:00Z")


def _pattern(text: str) -> re.Pattern[str]:
    try:
        return re.compile(text, re.MULTILINE)
    except re.error as error:
        raise argparse.ArgumentTypeError(f"{text!r:.60} is not a regular expression: {error}") from None


def _cloud(arguments: argparse.Namespace) -> Cloud:
    from zonegw.servers.cloud import Cloud
    from zonegw.takeover.login import session_of

    return Cloud(*session_of(arguments.os_cloud, arguments.os_region_name, arguments.os_cacert), arguments.role)


def _backup(arguments: argparse.Namespace) -> int:
    from zonegw.servers.backup.options import Selection, Wanted
    from zonegw.servers.backup.run import BackupRun
    from zonegw.servers.backup.server_backup import DONE, RECENT

    cloud = _cloud(arguments)
    selection = Selection(
        kind=arguments.type,
        servers=arguments.servers,
        projects=list(map(cloud.project_named, arguments.project)),
        tags=arguments.tag,
        metadata=dict(arguments.metadata),
        availability_zone=arguments.availability_zone,
        excluded=arguments.exclude,
        excluded_tags=arguments.exclude_tag,
    )
    wanted = Wanted(
        selection,
        _policy(arguments),
        min_age_s=arguments.min_age,
        timeout_s=arguments.timeout,
        deadline_s=arguments.deadline,
        expire_deleted_s=arguments.expire_deleted,
        is_dry=arguments.dry_run,
        volumes=arguments.volumes,
    )
    run = BackupRun(cloud, wanted)
    with run.posting():
        run.remove_temporaries(is_last=False)
        _run_with_progress("backups", run.jobs, arguments.parallel, arguments.per_host, run.record)
        run.remove_temporaries(is_last=True)
        run.settle_deleted(arguments.parallel)
    rows = [outcome for outcome in run.outcomes if wanted.is_dry or outcome.result not in (DONE, RECENT)]
    status = _report(arguments, cloud, run.outcomes, rows, run.remarks())
    if not run.jobs:
        raise RuntimeError(
            f"nothing was backed up: {cloud.zone} has no server that matches the options and is not excluded"
        )
    return 1 if run.problems or run.findings.has_failed else status


def _policy(arguments: argparse.Namespace) -> Policy | None:
    counts = arguments.keep, arguments.keep_daily, arguments.keep_weekly, arguments.keep_monthly
    return Policy(*counts) if any(counts) else None


def _restore(arguments: argparse.Namespace) -> int:
    from zonegw.servers.restore.lease import restore_lease
    from zonegw.servers.restore.matching import Map, read_map
    from zonegw.servers.restore.plan import Wanted

    if not arguments.drill and (arguments.count or arguments.expect):
        raise ConfigError("--count and --expect are for a drill: add --drill")
    if arguments.drill and (arguments.create_networks or arguments.networks_only or arguments.floating_ips):
        raise ConfigError("a drill's servers have no network: leave out --drill, or the options for networks")
    with mistakes.collected(lambda sentence: print(f"zonegw: warning: {sentence}", file=sys.stderr)):
        names = read_map(arguments.map) if arguments.map else Map()
    cloud = _cloud(arguments)
    wanted = Wanted(
        zone=arguments.zone,
        servers=arguments.servers,
        projects=list(map(cloud.project_named, arguments.project)),
        at_s=arguments.at,
        names=names,
        flavor=arguments.flavor,
        network=arguments.network,
        admin_projects=list(map(cloud.project_named, arguments.admin_project)),
        is_drill=arguments.drill,
        availability_zone=arguments.availability_zone,
        any_copy=arguments.any_copy,
        create_networks=arguments.create_networks or arguments.networks_only,
        floating_ips=arguments.floating_ips,
        accept_exposure=arguments.accept_exposure,
    )
    if arguments.dry_run or arguments.drill:
        return _plan_and_restore(arguments, cloud, wanted)
    timeout_s = arguments.timeout or _RESTORE_TIMEOUT_S
    with restore_lease(cloud, wanted.projects, timeout_s, lambda line: print(printable(line), file=sys.stderr)):
        return _plan_and_restore(arguments, cloud, wanted)


def _plan_and_restore(arguments: argparse.Namespace, cloud: Cloud, wanted: Wanted) -> int:
    from zonegw.servers.restore.plan import LEFT_OUT, READY, Plan
    from zonegw.servers.restore.servers import Builder, Drill, Restore

    plan = Plan(cloud, wanted)
    remarks = plan.remarks
    if not (arguments.drill or arguments.networks_only or arguments.force) and plan.is_alive(wanted.zone):
        if wanted.zone == cloud.zone:
            remarks.append(f"this login is for {cloud.zone} itself: log in to another zone, or insist with --force")
        else:
            remarks.append(
                f"{wanted.zone} is alive, so its servers would run twice: try --drill, or insist with --force"
            )
        if not arguments.dry_run:
            raise RuntimeError(f"nothing was restored: {remarks[-1]}")
    default_timeout_s = _DRILL_TIMEOUT_S if arguments.drill else _RESTORE_TIMEOUT_S
    builder = Builder(cloud, arguments.timeout or default_timeout_s, arguments.availability_zone)
    work = partial(_run_with_progress, parallel=arguments.parallel, per_host=arguments.parallel)
    plan, creations = _create_networks(arguments, cloud, wanted, plan)
    outcomes = plan.outcomes
    if arguments.dry_run or arguments.networks_only:
        for outcome in outcomes:
            if outcome.result == READY and outcome.reason:  # a real run leaves quotas to Nova
                outcome.result = FAILED
    elif arguments.drill:
        drill = Drill(builder, arguments.expect or _pattern("login:"))
        removed = work("leftovers", drill.leftovers())
        try:
            removed += work("leftover volumes", drill.leftover_volumes())
        except ServerError as error:
            remarks.append(f"an earlier drill may have left volumes: {error}")
        count = arguments.count or len(arguments.servers) or _DRILL_COUNT_DEFAULT
        work("drills", drill.jobs(plan.items, count))
        outcomes = removed + [outcome for outcome in outcomes if outcome.result != READY]
        if len(plan.items) > count:
            remarks.append(f"the drill has tried {count} of {len(plan.items)} servers; raise --count to try more")
    else:
        work("servers", Restore(builder).jobs(plan.items + plan.existing))
    remarks += _advice(wanted, outcomes)
    incomplete = 0 if arguments.drill else sum(outcome.result != FAILED for outcome in plan.incomplete)
    if incomplete:
        remarks.append(f"no backup holds the volumes or the vTPM state of {human_values.counted(incomplete, 'server')}")
    status = _report(arguments, cloud, outcomes, outcomes, remarks, creations)
    if status == 0 and incomplete:
        status = EXIT_SKIPPED
    if all(outcome.result in (LEFT_OUT, SKIPPED) for outcome in plan.outcomes):
        raise RuntimeError("there is no server to start: all are left out or skipped")
    return status


def _create_networks(
    arguments: argparse.Namespace, cloud: Cloud, wanted: Wanted, plan: Plan
) -> tuple[Plan, list[Creation]]:
    """Create the networks, security groups and server groups that a restore lacks. Return the plan to follow, and the
    result for each created resource.

    Afterwards a new plan is made from what really exists. A dry run creates nothing, and predicts the results.
    """
    from zonegw.servers.restore.network_setup import foreseen, prepare
    from zonegw.servers.restore.plan import Plan

    if arguments.dry_run or not any(lacking.resources for _, lacking in plan.lacking.values()):
        return plan, foreseen(cloud, plan)
    print("creating the networks and groups", file=sys.stderr, flush=True)
    try:
        creations = prepare(cloud, plan, partial(Plan, cloud, wanted), arguments.parallel)
    except KeyboardInterrupt:
        raise RuntimeError("interrupted: some networks and groups may exist; repeat the command to finish") from None
    return Plan(cloud, wanted, is_prepared=True), creations


def _advice(wanted: Wanted, outcomes: Sequence[Outcome]) -> Iterator[str]:
    failed = [outcome for outcome in outcomes if outcome.result == FAILED]
    creatable = re.compile("[:;] (network|a subnet|security group|server group) '?")
    if not wanted.create_networks and any(creatable.search(row.reason.partition("more exposed")[0]) for row in failed):
        yield "--create-networks creates a project's missing networks and groups, if its backups hold them"
    if not wanted.accept_exposure and any(outcome.exposures for outcome in failed):
        yield "for a server that would be more exposed, remove the difference, or name it with --accept-exposure"


def _run_with_progress(
    what: str, jobs: Sequence[Job], parallel: int, per_host: int, record: Callable[[Outcome], None] = lambda _: None
) -> list[Outcome]:
    """Run the per-server jobs in parallel, and return their outcomes. Progress is shown as a bar on a terminal, and
    otherwise as one line per server.
    """
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeElapsedColumn

    console = progress_console()
    columns = (what, BarColumn(), MofNCompleteColumn(), "{task.fields[failed]} failed", TimeElapsedColumn())
    with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as bar:
        task = bar.add_task(what, total=len(jobs), failed=0)
        failed = 0
        try:
            for number, outcome in enumerate(run_jobs(jobs, parallel, per_host), 1):
                record(outcome)
                if outcome.result == FAILED:
                    failed += 1
                bar.update(task, advance=1, failed=failed)
                if not console.is_terminal:
                    print(f"{number} of {len(jobs)}: {_title(outcome)}: {outcome.result}", file=sys.stderr, flush=True)
        except KeyboardInterrupt:
            raise RuntimeError("interrupted: Nova continues the started work; repeat the command to finish") from None
    return [job.outcome for job in jobs]


def _report(
    arguments: argparse.Namespace,
    cloud: Cloud,
    outcomes: list[Outcome],
    rows: list[Outcome],
    remarks: Sequence[str] = (),
    creations: Sequence[Creation] = (),
) -> int:
    """Print the result of a backup or restore, and return the exit status. `rows` appear in a table, followed by the
    reasons and notes of all `outcomes`.
    """
    counts = Counter(outcome.result for outcome in outcomes)
    is_dry = getattr(arguments, "dry_run", False)
    if cloud.joined:
        names = human_values.listed(sorted(map(cloud.name_of, cloud.joined)))
        remarks = [*remarks, f"the user now has the role {arguments.role} in {names}"]
    columns: dict[str, Callable[[Outcome], str | None]] = {
        "name": lambda outcome: outcome.name or outcome.server,
        "project": lambda outcome: outcome.project,
        "result": lambda outcome: outcome.result,
        "age": lambda outcome: None if outcome.age_s is None else _age(outcome.age_s),
        "flavor": lambda outcome: outcome.flavor,
        "networks": lambda outcome: ", ".join(outcome.networks),
        "volumes": _volumes,
        "ID": lambda outcome: outcome.server,
        "new ID": lambda outcome: outcome.new_server,
    }
    columns = {name: cell for name, cell in columns.items() if any(map(cell, rows))}
    table = PlainTable(*columns)
    floating = PlainTable("name", "project", "old floating IP", "new floating IP")
    lines = [": ".join(filter(None, (row.result, row.project, row.resource, row.reason))) for row in creations]
    for outcome in sorted(rows, key=lambda outcome: (outcome.project, outcome.name)):
        table.add_row(*(cell(outcome) or "" for cell in columns.values()))
        for addresses in outcome.floating_ips:
            floating.add_row(outcome.name, outcome.project, addresses["old"] or "", addresses["new"] or "not assigned")
    for outcome in sorted(outcomes, key=lambda outcome: (outcome.result == FAILED, outcome.project, outcome.name)):
        lines += [f"note: {_title(outcome)}: {note}" for note in outcome.notes]
        if outcome.reason:
            lines.append(f"{outcome.result}: {_title(outcome)}: {outcome.reason}")
        if is_dry and outcome.retention:
            if not outcome.reason:
                lines.append(f"{outcome.result}: {_title(outcome)}")
            lines += map(_decision, outcome.retention)
    summary = ", ".join(f"{number} {result}" for result, number in sorted(counts.items())) or "none"
    lines += [*remarks, f"{'dry run, nothing was changed; ' if is_dry else ''}servers in {cloud.zone}: {summary}"]
    servers = list(map(asdict, outcomes))
    document = {"zone": cloud.zone, "servers": servers, "counts": counts, "remarks": remarks, "dry_run": is_dry}
    tables = [table] if rows else []
    if any(row.floating_ips for row in rows):
        tables.append(floating)
    show(arguments, document | {"resources": list(map(asdict, creations))}, *tables, *map(printable, lines))
    has_failed = counts[FAILED] or any(row.result == FAILED for row in creations)
    if has_failed:
        return 1
    return EXIT_SKIPPED if counts[SKIPPED] else 0


def _volumes(outcome: Outcome) -> str | None:
    sizes = [str(row["size"]) for row in outcome.volumes if row["backup"] or not (row["omitted"] or outcome.backup)]
    return f"{'+'.join(sizes)} GiB" if sizes else None


def _decision(decision: Decision) -> str:
    verb = "keep" if decision.keep else "delete"
    return f"  {verb:6} {decision.created} {' '.join(decision.images)}: {', '.join(decision.reasons)}"


def _title(outcome: Outcome) -> str:
    return printable(f"{outcome.name} ({outcome.server})" if outcome.name else outcome.server)


def _age(seconds: int) -> str:
    hours = seconds / 3600
    if hours < 2:
        return f"{seconds // 60} min"
    return f"{hours:.0f} h" if hours < 48 else f"{hours / 24:.0f} d"
