"""`zonegw server restore`: restores the servers of a lost zone, or tries that in a drill."""

from __future__ import annotations

import argparse
import random
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from raftreg.service import human_values
from zonegw.cli.connection import Commands
from zonegw.cli.server.arguments import (
    add_point,
    add_selection,
    add_verb,
    log_in,
    parse_count,
    parse_pattern,
    parse_time,
    parse_timeout,
    read_names,
)
from zonegw.cli.server.report import EXIT_SKIPPED, fail_shortages, print_report, run_with_progress
from zonegw.errors import ConfigError
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import FAILED, SKIPPED, Outcome

if TYPE_CHECKING:
    from zonegw.servers.adapters.cloud import Cloud
    from zonegw.servers.restore.builder import Builder
    from zonegw.servers.restore.network_setup import Creation
    from zonegw.servers.restore.options import RestoreOptions
    from zonegw.servers.restore.plan import Plan

_DRILL_COUNT_DEFAULT = 5
_RESTORE_TIMEOUT_S = 7200
_DRILL_TIMEOUT_S = 1800
# By default, Cinder downloads to the controller's system disk, and its Ceph driver can need twice this space.
PARALLEL_GIB_DEFAULT = 100


def add_command(verbs: Commands) -> None:
    add = add_verb(
        verbs, "restore", "start a lost zone's servers here from their backups; it can be repeated", _restore
    )
    add_selection(add)
    add("--from", dest="zone", required=True, metavar="ZONE", help="the zone in which the backups were made")
    add("--dry-run", action="store_true", help="only show the restore plan, and what this zone lacks for it")
    text = "take the last backups before this time, like 2026-01-31T12:00Z or '2026-01-31 13:00+01:00'"
    add("--at", type=parse_time, metavar="TIME", help=text)
    add_point(add)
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
    add(
        "--availability-zone",
        metavar="NAME",
        help="the availability zone for the new servers, and if possible their volumes",
    )
    add_parallel_gib(add)
    add("--force", action="store_true", help="restore even if the source zone is alive; its servers may then run twice")
    add("--drill", action="store_true", help="boot some servers without networks, remove them, and record the result")
    text = f"with --drill: boot this many random servers; default: {_DRILL_COUNT_DEFAULT}, or all that are named"
    add("--count", type=parse_count, metavar="N", help=text)
    text = "with --drill: console text that proves a boot; '' trusts Nova's ACTIVE; default: login:"
    add("--expect", type=parse_pattern, metavar="REGEX", help=text)
    add(
        "--timeout",
        type=parse_timeout,
        metavar="TIME",
        help="time limit per server and step; default: 2h, in a drill 30m",
    )


def add_parallel_gib(add: Callable[..., object]) -> None:
    text = (
        "GiB of volumes that Cinder downloads at once into its image_conversion_dir; a larger volume goes alone; "
        f"default: {PARALLEL_GIB_DEFAULT}"
    )
    add("--parallel-gib", default=PARALLEL_GIB_DEFAULT, type=parse_count, metavar="N", help=text)


def _restore(arguments: argparse.Namespace) -> int:
    from zonegw.servers.restore.lease import restore_lease
    from zonegw.servers.restore.options import RestoreOptions

    if not arguments.drill and (arguments.count or arguments.expect):
        raise ConfigError("--count and --expect are for a drill: add --drill")
    if arguments.drill and (arguments.create_networks or arguments.networks_only or arguments.floating_ips):
        raise ConfigError("a drill's servers have no network: leave out --drill, or the options for networks")
    if arguments.point and len(arguments.servers) != 1:
        raise ConfigError("--point is a recovery point of one server: name that server, or use --at")
    names = read_names(arguments.map)
    cloud = log_in(arguments)
    options = RestoreOptions(
        zone=arguments.zone,
        servers=arguments.servers,
        projects=list(map(cloud.keystone.resolve_project, arguments.project)),
        at_s=arguments.at,
        point=arguments.point,
        names=names,
        flavor=arguments.flavor,
        network=arguments.network,
        admin_projects=list(map(cloud.keystone.resolve_project, arguments.admin_project)),
        is_drill=arguments.drill,
        availability_zone=arguments.availability_zone,
        any_copy=arguments.any_copy,
        create_networks=arguments.create_networks or arguments.networks_only,
        floating_ips=arguments.floating_ips,
        accept_exposure=arguments.accept_exposure,
        excluded_projects=list(map(cloud.keystone.resolve_project, arguments.exclude_project)),
    )
    if arguments.dry_run or arguments.drill:
        return _plan_and_restore(arguments, cloud, options)
    with restore_lease(cloud.gateway, options.projects, _timeout_s(arguments)) as lease_warnings:
        return _plan_and_restore(arguments, cloud, options, lease_warnings)


def _timeout_s(arguments: argparse.Namespace) -> int:
    return arguments.timeout or (_DRILL_TIMEOUT_S if arguments.drill else _RESTORE_TIMEOUT_S)


def _plan_and_restore(
    arguments: argparse.Namespace, cloud: Cloud, options: RestoreOptions, lease_warnings: Sequence[str] = ()
) -> int:
    """Make the plan, run it, print the report, and return the exit status. `lease_warnings` may grow meanwhile."""
    from zonegw.servers.restore.builder import Builder
    from zonegw.servers.restore.downloads import DownloadLimit
    from zonegw.servers.restore.plan import Plan
    from zonegw.servers.restore.server_plan import LEFT_OUT, READY

    plan = Plan(cloud, options)
    remarks = []
    if not (arguments.drill or arguments.networks_only or arguments.force) and plan.is_alive(options.zone):
        if options.zone == cloud.zone:
            objection = (
                f"this login is for {cloud.zone} itself: log in to another zone, or insist with --force. For a server "
                "that still exists, see `zonegw server rollback` and `zonegw server restore-beside`"
            )
        else:
            objection = f"{options.zone} is alive, so its servers would run twice: try --drill, or insist with --force"
        if not arguments.dry_run:
            raise RuntimeError(f"nothing was restored: {objection}")
        remarks.append(objection)
    timeout_s = _timeout_s(arguments)
    downloads = DownloadLimit(cloud, arguments.parallel_gib, timeout_s)
    builder = Builder(cloud, timeout_s, arguments.availability_zone, downloads)
    plan, creations = _create_networks(arguments, cloud, options, plan)
    outcomes = plan.outcomes
    if arguments.dry_run or arguments.networks_only:
        plan.add_dry_run_advice(arguments.parallel_gib)
        fail_shortages(outcomes)
    elif arguments.drill:
        removed = _drill(arguments, builder, plan, remarks)
        outcomes = removed + [outcome for outcome in outcomes if outcome.result != READY]
    else:
        _build(arguments, builder, plan, remarks)
    remarks = [*plan.remarks, *remarks, *lease_warnings, *_advice(options, outcomes)]
    incomplete = [] if arguments.drill else [outcome.name for outcome in plan.incomplete if outcome.result != FAILED]
    if incomplete:
        remarks.append(
            f"a volume or the vTPM state is missing in the recovery point of {human_values.listed(incomplete)}"
        )
    status = print_report(arguments, cloud, outcomes, outcomes, remarks, creations)
    if status == 0 and incomplete:
        status = EXIT_SKIPPED
    if all(outcome.result in (LEFT_OUT, SKIPPED) for outcome in plan.outcomes):
        raise RuntimeError("there is no server to start: all are left out or skipped")
    return status


def _build(arguments: argparse.Namespace, builder: Builder, plan: Plan, remarks: list[str]) -> None:
    """Build the plan's servers and volumes, while their backups are held."""
    from zonegw.servers.restore.holds import Hold, holding
    from zonegw.servers.restore.servers import Restore

    run = partial(run_with_progress, parallel=arguments.parallel, per_host=arguments.parallel)
    needed = [backup for server in plan.ready for backup in server.needed_backups]
    needed += [unattached.volume.backup for unattached in plan.volumes]
    hold = Hold(builder.cloud.gateway, f"restore-{builder.cloud.zone}", plan.listed)
    with holding(hold, needed, remarks):
        run("servers", Restore(builder).prepare_jobs(plan.ready + plan.existing))
        run("volumes", [volume.job(builder) for volume in plan.volumes])


def _drill(arguments: argparse.Namespace, builder: Builder, plan: Plan, remarks: list[str]) -> list[Outcome]:
    """Delete what earlier drills have left, and drill some of the plan's servers. Return the leftovers' outcomes."""
    from zonegw.servers.restore.drill import Drill
    from zonegw.servers.restore.holds import Hold, holding

    run = partial(run_with_progress, parallel=arguments.parallel, per_host=arguments.parallel)
    drill = Drill(builder, arguments.expect or parse_pattern("login:"))
    removed = run("leftovers", drill.server_cleanup_jobs())
    try:
        removed += run("leftover volumes", drill.volume_cleanup_jobs())
    except ServerError as error:
        remarks.append(f"an earlier drill may have left volumes: {error}")
    count = arguments.count or len(arguments.servers) or _DRILL_COUNT_DEFAULT
    chosen = random.sample(plan.ready, min(count, len(plan.ready)))
    hold = Hold(builder.cloud.gateway, f"drill-{builder.cloud.zone}", plan.listed)
    with holding(hold, [backup for server in chosen for backup in server.needed_backups], remarks):
        run("drills", drill.jobs(chosen))
    if len(plan.ready) > count:
        remarks.append(f"the drill has tried {count} of {len(plan.ready)} servers; raise --count to try more")
    return removed


def _create_networks(
    arguments: argparse.Namespace, cloud: Cloud, options: RestoreOptions, plan: Plan
) -> tuple[Plan, list[Creation]]:
    """Create the networks, security groups and server groups that a restore lacks. Return the plan to follow, and the
    result for each created resource.

    Afterwards a new plan is made from what really exists. A dry run creates nothing, and predicts the results.
    """
    from zonegw.servers.restore.network_setup import create_resources, preview_resources
    from zonegw.servers.restore.plan import Plan

    if arguments.dry_run or not any(lacking.resources for _, lacking in plan.lacking.values()):
        return plan, preview_resources(cloud, plan)
    print("creating the networks and groups", file=sys.stderr, flush=True)
    try:
        creations = create_resources(cloud, plan, partial(Plan, cloud, options), arguments.parallel)
    except KeyboardInterrupt:
        raise RuntimeError("interrupted: some networks and groups may exist; repeat the command to finish") from None
    return Plan(cloud, options, is_prepared=True), creations


def _advice(options: RestoreOptions, outcomes: Sequence[Outcome]) -> Iterator[str]:
    failed = [outcome for outcome in outcomes if outcome.result == FAILED]
    creatable = re.compile("[:;] (network|a subnet|security group|server group) '?")
    if not options.create_networks and any(creatable.search(row.reason.partition("more exposed")[0]) for row in failed):
        yield "--create-networks creates a project's missing networks and groups, if its backups hold them"
    if any(re.search("[:;] (flavor|volume type) '", outcome.reason) for outcome in failed):
        yield "create a missing flavor or volume type, or name a replacement with --map"
    if not options.accept_exposure and any(outcome.exposures for outcome in failed):
        yield "for a server that would be more exposed, remove the difference, or name it with --accept-exposure"
