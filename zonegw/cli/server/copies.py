"""`zonegw server restore-beside` and `restore-volume`: restore a copy of one server or volume, and change nothing
else.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from zonegw.cli.connection import Commands
from zonegw.cli.server.arguments import (
    add_one,
    add_point,
    add_verb,
    log_in,
    options_for_one,
    parse_name,
    parse_time,
    parse_timeout,
    read_names,
)
from zonegw.cli.server.report import EXIT_SKIPPED, fail_shortages, print_report, run_with_progress
from zonegw.cli.server.restore import PARALLEL_GIB_DEFAULT, add_parallel_gib

if TYPE_CHECKING:
    from zonegw.servers.adapters.cloud import Cloud
    from zonegw.servers.restore.builder import Builder
    from zonegw.servers.restore.options import RestoreOptions


def add_commands(verbs: Commands) -> None:
    add = add_verb(
        verbs,
        "restore-beside",
        "restore a copy of one server beside the original, by default without a network",
        _restore_server,
    )
    _add_options(add, "server")
    add_parallel_gib(add)
    add("--flavor", metavar="NAME", help="the copy's flavor; default: that of the backup")
    add("--network", metavar="NAME", help="connect the copy to this network, with a new address; default: none")
    add = add_verb(verbs, "restore-volume", "restore one volume as a new, unattached volume", _restore_volume)
    _add_options(add, "volume")


def _add_options(add: Callable[..., object], noun: str) -> None:
    add_one(add, noun)
    text = "take the last backup up to this time, like 2026-01-31T12:00Z; default: the newest"
    add("--at", type=parse_time, metavar="TIME", help=text)
    add_point(add)
    text = f"the new {noun}'s name; default: the old name with the time of the backup"
    add("--name", dest="new_name", type=parse_name, metavar="NAME", help=text)
    add("--map", type=Path, metavar="FILE", help="TOML file that maps flavors and volume types, as for `restore`")
    add("--availability-zone", metavar="NAME", help=f"the availability zone for the new {noun}")
    add("--timeout", default="2h", type=parse_timeout, metavar="TIME", help="time limit per step; default: 2h")
    add("--dry-run", action="store_true", help="only show the plan, and what this zone lacks for it")


def _log_in(arguments: argparse.Namespace) -> tuple[Cloud, RestoreOptions]:
    names = read_names(arguments.map)
    cloud = log_in(arguments)
    options = options_for_one(arguments, cloud)
    return cloud, replace(
        options, names=names, new_name=arguments.new_name, availability_zone=arguments.availability_zone
    )


@contextmanager
def building_in(project: str, cloud: Cloud, arguments: argparse.Namespace, remarks: list[str]) -> Iterator[Builder]:
    """Yield a builder while this run holds the project's restore lease. A dry run takes no lease.

    Warnings about the lease are added to `remarks`.
    """
    from zonegw.servers.restore.builder import Builder
    from zonegw.servers.restore.downloads import DownloadLimit
    from zonegw.servers.restore.lease import restore_lease

    downloads = DownloadLimit(cloud, getattr(arguments, "parallel_gib", PARALLEL_GIB_DEFAULT), arguments.timeout)
    builder = Builder(cloud, arguments.timeout, getattr(arguments, "availability_zone", None), downloads)
    if arguments.dry_run:
        yield builder
        return
    with restore_lease(cloud.gateway, [project], arguments.timeout) as warnings:
        yield builder
    remarks += warnings


def _restore_server(arguments: argparse.Namespace) -> int:
    from zonegw.servers.restore.holds import Hold, holding
    from zonegw.servers.restore.plan import Plan
    from zonegw.servers.restore.servers import Restore

    cloud, options = _log_in(arguments)
    plan = Plan(cloud, replace(options, is_beside=True, flavor=arguments.flavor, network=arguments.network))
    if arguments.dry_run:
        plan.add_dry_run_advice(arguments.parallel_gib)
        fail_shortages(plan.outcomes)
    elif plan.ready:
        hold = Hold(cloud.gateway, f"restore-{cloud.zone}", plan.ready[0].series.backups)
        with (
            building_in(plan.ready[0].project, cloud, arguments, plan.remarks) as builder,
            holding(hold, plan.ready[0].needed_backups, plan.remarks),
        ):
            run_with_progress("servers", Restore(builder).prepare_jobs(plan.ready), 1, 1)
    status = print_report(arguments, cloud, plan.outcomes, plan.outcomes, plan.remarks)
    return status or (EXIT_SKIPPED if plan.incomplete else 0)


def _restore_volume(arguments: argparse.Namespace) -> int:
    from zonegw.servers.restore.holds import Hold, holding
    from zonegw.servers.restore.lookup import find_volume_backup, find_volume_history
    from zonegw.servers.restore.point_selection import readable_zones
    from zonegw.servers.restore.server_plan import READY
    from zonegw.servers.restore.unattached_volumes import plan_named

    cloud, options = _log_in(arguments)
    history = find_volume_history(cloud, options, arguments.name)
    if options.point:
        options = replace(options, point=find_volume_backup(cloud, options, history).id, at_s=None)
    can_read = readable_zones(cloud.zone, options.zone, cache(cloud.gateway.is_alive))
    remarks: list[str] = []
    with building_in(history.last.source.project or "", cloud, arguments, remarks) as builder:
        outcome, plan = plan_named(cloud, history, options, can_read)
        if arguments.dry_run:
            fail_shortages([outcome])
        elif plan and outcome.result == READY:
            with holding(Hold(cloud.gateway, f"restore-{cloud.zone}"), [plan.volume.backup], remarks):
                run_with_progress("volumes", [plan.job(builder)], 1, 1)
    return print_report(arguments, cloud, [outcome], [outcome], remarks)
