"""`zonegw server backup`: backs up the servers of a zone."""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace
from typing import TYPE_CHECKING

from raftreg.service.command_line.confirmation import confirm, declare_irreversible
from raftreg.service.human_values import counted
from raftreg.service.printing import PlainTable, printable
from zonegw.cli.connection import Commands
from zonegw.cli.server.arguments import (
    add_selection,
    add_verb,
    log_in,
    parse_count,
    parse_duration,
    parse_expiry,
    parse_pair,
    parse_timeout,
    parse_word,
)
from zonegw.cli.server.report import EXIT_SKIPPED, print_report, run_with_progress
from zonegw.errors import ConfigError
from zonegw.servers.jobs import FAILED, run_jobs
from zonegw.servers.model.retention import KEPT, Policy

if TYPE_CHECKING:
    from zonegw.servers.adapters.cloud import Cloud
    from zonegw.servers.backup.options import BackupOptions
    from zonegw.servers.backup.run import BackupRun

# Half the period of a nightly timer, so that a repeated run only finishes the night's work.
_MIN_AGE_S = 12 * 3600
_LOSSES_SHOWN_MAX = 100


def add_command(verbs: Commands) -> None:
    add = add_verb(verbs, "backup", "back up the servers, and delete their oldest backups; it can be repeated", _backup)
    add_selection(add)
    declare_irreversible(verbs.choices["backup"])
    text = "back up the servers' unencrypted Cinder volumes: boot, attached and since detached; this is the default"
    add("--volumes", action="store_true", help=text)
    add("--no-volumes", action="store_true", help="back up only local root disks")
    add("--no-detached-volumes", action="store_true", help="make no further backups of a volume once it is detached")
    text = "also back up the chosen projects' volumes that no backed-up server has had"
    add("--unattached-volumes", action="store_true", help=text)
    add(
        "--accept-missing",
        action="append",
        default=[],
        choices=("ephemeral", "vtpm", "encrypted", "skipped"),
        metavar="PART",
        help="exit with 0 although these are not saved: `ephemeral` disks, `vtpm` state, `encrypted` volumes, or "
        "`skipped` servers, such as shelved ones; may be repeated",
    )
    add("--tag", action="append", default=[], help="only servers with this tag; if repeated, all tags must match")
    text = "only servers with this metadata; if repeated, all pairs must match"
    add("--metadata", action="append", default=[], type=parse_pair, metavar="KEY=VALUE", help=text)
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
    text = "omit descriptions, lock reasons, and all metadata and tags that are not needed to boot or choose a server"
    add("--omit-free-text", action="store_true", help=f"{text}; default: omit only what looks like a secret")
    text = "a label for the backups; each type is rotated separately; default: scheduled"
    add("--type", default="scheduled", type=parse_word, metavar="WORD", help=text)
    text = f"keep each server's last N backups of this type; default: as its last backup's run, and at least {KEPT}"
    add("--keep", "--keep-last", default=0, type=parse_count, metavar="N", help=text)
    for option, periods in (("daily", "days"), ("weekly", "weeks"), ("monthly", "months")):
        text = f"keep the newest backup in each of the last N {periods} that have one, in UTC"
        add(f"--keep-{option}", default=0, type=parse_count, metavar="N", help=text)
    text = "delete the backups of this type once their server has been deleted for so long, like 30d; default: never"
    add("--expire-deleted", type=parse_expiry, metavar="AGE", help=text)
    add("--expire-only", action="store_true", help="make no backups, and only apply --expire-deleted")
    text = "skip a server whose last backup of this type is younger than AGE; default: 12h, and 0 with SERVER"
    add("--min-age", type=parse_duration, metavar="AGE", help=text)
    add("--per-host", default=2, type=parse_count, metavar="N", help="concurrent backups per compute host; default: 2")
    add(
        "--timeout",
        default="6h",
        type=parse_timeout,
        metavar="TIME",
        help="time limit per server and step; default: 6h",
    )
    add(
        "--deadline", default="20h", type=parse_timeout, metavar="TIME", help="time limit for all servers; default: 20h"
    )
    add("--dry-run", action="store_true", help="only show what would be backed up, kept and deleted, and why")


def _backup(arguments: argparse.Namespace) -> int:
    from zonegw.servers.backup.omissions import describe_omissions
    from zonegw.servers.backup.run import BackupRun
    from zonegw.servers.backup.server_backup import DONE, RECENT

    _check_options(arguments)
    cloud = log_in(arguments)
    options = _read_options(arguments, cloud)
    if _needs_confirmation(options):
        confirm(arguments, *_preview_losses(cloud, options, arguments.parallel))
    run = BackupRun(cloud, options)
    with run.posting():
        chosen = 0 if options.expires_only else _make_backups(run, arguments)
        run.handle_deleted(arguments.parallel)
    rows = [outcome for outcome in run.outcomes if options.is_dry or outcome.result not in (DONE, RECENT)]
    omissions = list(describe_omissions(run.outcomes, arguments.accept_missing))
    status = print_report(arguments, cloud, run.outcomes, rows, [*run.remarks(), *omissions])
    if not (chosen or options.expires_only):
        raise RuntimeError(
            f"nothing was backed up: {cloud.zone} has no server that matches the options and is not excluded"
        )
    if status == 1 or run.problems or run.findings.has_failed:
        return 1
    return EXIT_SKIPPED if omissions else 0


def _check_options(arguments: argparse.Namespace) -> None:
    if arguments.no_volumes and (arguments.volumes or arguments.unattached_volumes):
        raise ConfigError("--no-volumes contradicts --volumes and --unattached-volumes: give only one of them")
    if arguments.no_detached_volumes and arguments.unattached_volumes:
        raise ConfigError("--no-detached-volumes contradicts --unattached-volumes: give only one of them")
    if arguments.unattached_volumes and arguments.servers:
        raise ConfigError("--unattached-volumes applies to whole projects: name no server, or leave the option out")
    if arguments.expire_only and (arguments.expire_deleted is None or arguments.servers):
        raise ConfigError("--expire-only needs --expire-deleted AGE, and takes no server's name")


def _read_options(arguments: argparse.Namespace, cloud: Cloud) -> BackupOptions:
    from zonegw.servers.backup.options import BackupOptions, Selection

    selection = Selection(
        kind=arguments.type,
        servers=arguments.servers,
        projects=list(map(cloud.keystone.resolve_project, arguments.project)),
        tags=arguments.tag,
        metadata=dict(arguments.metadata),
        availability_zone=arguments.availability_zone,
        excluded=arguments.exclude,
        excluded_tags=arguments.exclude_tag,
        excluded_projects=list(map(cloud.keystone.resolve_project, arguments.exclude_project)),
    )
    default_age_s = 0 if arguments.servers else _MIN_AGE_S
    return BackupOptions(
        selection,
        _policy(arguments),
        min_age_s=default_age_s if arguments.min_age is None else arguments.min_age,
        timeout_s=arguments.timeout,
        deadline_s=arguments.deadline,
        expire_deleted_s=arguments.expire_deleted,
        is_dry=arguments.dry_run,
        volumes=not arguments.no_volumes,
        detached_volumes=not arguments.no_detached_volumes,
        unattached_volumes=arguments.unattached_volumes,
        omits_free_text=arguments.omit_free_text,
        expires_only=arguments.expire_only,
    )


def _needs_confirmation(options: BackupOptions) -> bool:
    """Return whether the run's deletes need a confirmation.

    A timer's rotation and expiry need none, and neither does a run that only applies the keep options of the last run.
    """
    has_own_retention = options.policy is not None or options.expire_deleted_s is not None
    is_at_terminal = sys.stdin is not None and sys.stdin.isatty()
    return not options.is_dry and (options.expires_only or (has_own_retention and is_at_terminal))


def _preview_losses(cloud: Cloud, options: BackupOptions, parallel: int) -> list[PlainTable | str]:
    """Make a dry run, and return a table and lines about the backups that it would delete; nothing if none."""
    from zonegw.servers.backup.run import BackupRun

    run = BackupRun(cloud, replace(options, is_dry=True))
    if not options.expires_only:
        list(run_jobs([*run.jobs, *run.jobs_for_unattached_volumes()], parallel, parallel))
    run.handle_deleted(parallel)
    doomed = [(outcome, decision) for outcome in run.outcomes for decision in outcome.retention if not decision.keep]
    table = PlainTable("name", "project", "ID", "backup of", "reason")
    for outcome, decision in doomed[:_LOSSES_SHOWN_MAX]:
        table.add_row(outcome.name, outcome.project, outcome.server, decision.created, ", ".join(decision.reasons))
    losses: list[PlainTable | str] = []
    if doomed:
        losses += [table, f"This deletes {counted(len(doomed), 'backup')}. --dry-run lists all, and those that stay."]
    doubts = [*sorted(run.problems), *(outcome.reason for outcome in run.outcomes if outcome.result == FAILED)]
    if doubts:
        losses.append(printable(f"The run may delete backups that could not be previewed: {doubts[0]}"))
    return losses


def _make_backups(run: BackupRun, arguments: argparse.Namespace) -> int:
    """Back up the run's servers and volumes, and return how many it has chosen."""
    run.begin_cleanup()
    run_with_progress("backups", run.jobs, arguments.parallel, arguments.per_host, run.record)
    if retries := run.wait_for_retries():
        run_with_progress("retries", retries, arguments.parallel, arguments.per_host, run.record)
    if moved := run.jobs_for_moved_volumes():
        run_with_progress("moved volumes", moved, arguments.parallel, arguments.per_host, run.record)
    if unattached := run.jobs_for_unattached_volumes():
        run_with_progress("unattached volumes", unattached, arguments.parallel, arguments.parallel, run.record)
    run.finish_cleanup()
    run.check_completeness()
    return len(run.jobs) + len(unattached)


def _policy(arguments: argparse.Namespace) -> Policy | None:
    counts = arguments.keep, arguments.keep_daily, arguments.keep_weekly, arguments.keep_monthly
    return Policy(*counts) if any(counts) else None
