"""`zonegw server rollback`: takes one server back to an earlier recovery point, in place."""

import argparse
import shlex

from zonegw.cli.connection import Commands
from zonegw.cli.server.arguments import add_one, add_verb, log_in, options_for_one, parse_time, parse_timeout
from zonegw.cli.server.copies import building_in
from zonegw.cli.server.report import EXIT_SKIPPED, print_report, run_with_progress
from zonegw.errors import ConfigError
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import FAILED, Job, Outcome

# The operator's clock may be ahead of the gateway's. A later time would choose the state that the rollback saves.
_FUTURE_MAX_S = 2


def add_command(verbs: Commands) -> None:
    text = "stop one server, save its present state, and roll back its disks; it keeps its ID, ports and firewall"
    add = add_verb(verbs, "rollback", text, _roll_back)
    add_one(add, "server", from_any_zone=False)
    text = "take the last backup up to this time, like 2026-01-31T12:00Z; `zonegw server points` lists the times"
    add("--at", required=True, type=parse_time, metavar="TIME", help=text)
    add("--timeout", default="6h", type=parse_timeout, metavar="TIME", help="time limit per step; default: 6h")
    add("--dry-run", action="store_true", help="only show what would happen to each disk, and any obstacles")


def _roll_back(arguments: argparse.Namespace) -> int:
    from zonegw.servers.rollback.plan import find_server, plan_rollback
    from zonegw.servers.rollback.run import Rollback

    cloud = log_in(arguments)
    options = options_for_one(arguments, cloud)
    if options.until_s > cloud.now_s() + _FUTURE_MAX_S:
        raise ConfigError("--at is in the future: choose a time from `zonegw server points`")
    remarks: list[str] = []
    with building_in(find_server(cloud, options).project, cloud, arguments, remarks) as builder:
        server = find_server(cloud, options)  # it may have changed during the wait for the lease
        outcome = Outcome(server.id, server.name, cloud.keystone.project_name(server.project))
        try:
            plan = plan_rollback(cloud, server, options, outcome)
        except ServerError as error:
            outcome.end(FAILED, str(error))
            return print_report(arguments, cloud, [outcome], [outcome])
        rollback = Rollback(builder, plan, _login_options(arguments))
        job = Job(outcome, rollback.predict if arguments.dry_run else rollback.run)
        try:
            run_with_progress("rollback", [job], 1, 1)
        except RuntimeError as interruption:
            state = "Nothing was changed" if arguments.dry_run else "Until then, the server may be stopped and locked"
            raise RuntimeError(f"{interruption}. {state}") from None
    status = print_report(arguments, cloud, [outcome], [outcome], remarks)
    return status or (EXIT_SKIPPED if plan.is_incomplete else 0)


def _login_options(arguments: argparse.Namespace) -> str:
    values = {
        "--os-cloud": arguments.os_cloud,
        "--os-region-name": arguments.os_region_name,
        "--os-cacert": arguments.os_cacert,
    }
    return " ".join(f"{option} {shlex.quote(str(value))}" for option, value in values.items() if value)
