"""`zonegw server backup`: backs up the servers of a zone."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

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
from zonegw.cli.server.report import print_report, run_with_progress
from zonegw.errors import ConfigError
from zonegw.servers.model.retention import KEPT, Policy

if TYPE_CHECKING:
    from zonegw.servers.backup.run import BackupRun


def add_command(verbs: Commands) -> None:
    add = add_verb(verbs, "backup", "back up the servers, and delete their oldest backups; it can be repeated", _backup)
    add_selection(add)
    add("--volumes", action="store_true", help="also back up unencrypted Cinder volumes, boot and attached")
    text = "as --volumes, and also back up the chosen projects' volumes that no server has attached"
    add("--unattached-volumes", action="store_true", help=text)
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
    text = "skip a server whose last backup of this type is younger than AGE; default: 12h"
    add("--min-age", default="12h", type=parse_duration, metavar="AGE", help=text)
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
    from zonegw.servers.backup.options import BackupOptions, Selection
    from zonegw.servers.backup.run import BackupRun
    from zonegw.servers.backup.server_backup import DONE, RECENT

    if arguments.unattached_volumes and arguments.servers:
        raise ConfigError("--unattached-volumes applies to whole projects: name no server, or use --volumes")
    if arguments.expire_only and (arguments.expire_deleted is None or arguments.servers):
        raise ConfigError("--expire-only needs --expire-deleted AGE, and takes no server's name")
    cloud = log_in(arguments)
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
    options = BackupOptions(
        selection,
        _policy(arguments),
        min_age_s=arguments.min_age,
        timeout_s=arguments.timeout,
        deadline_s=arguments.deadline,
        expire_deleted_s=arguments.expire_deleted,
        is_dry=arguments.dry_run,
        volumes=arguments.volumes or arguments.unattached_volumes,
        unattached_volumes=arguments.unattached_volumes,
        omits_free_text=arguments.omit_free_text,
        expires_only=arguments.expire_only,
    )
    run = BackupRun(cloud, options)
    with run.posting():
        chosen = 0 if options.expires_only else _make_backups(run, arguments)
        run.handle_deleted(arguments.parallel)
    rows = [outcome for outcome in run.outcomes if options.is_dry or outcome.result not in (DONE, RECENT)]
    status = print_report(arguments, cloud, run.outcomes, rows, run.remarks())
    if not (chosen or options.expires_only):
        raise RuntimeError(
            f"nothing was backed up: {cloud.zone} has no server that matches the options and is not excluded"
        )
    return 1 if run.problems or run.findings.has_failed else status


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
    return len(run.jobs) + len(unattached)


def _policy(arguments: argparse.Namespace) -> Policy | None:
    counts = arguments.keep, arguments.keep_daily, arguments.keep_weekly, arguments.keep_monthly
    return Policy(*counts) if any(counts) else None
