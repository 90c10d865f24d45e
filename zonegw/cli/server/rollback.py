"""`zonegw server rollback`: takes one server back to an earlier recovery point, in place."""

from __future__ import annotations

import argparse
import shlex
import sys
from functools import partial
from typing import TYPE_CHECKING

from raftreg.service.command_line.confirmation import confirm, declare_irreversible
from raftreg.service.printing import printable
from zonegw.cli.connection import Commands
from zonegw.cli.server.arguments import add_one, add_point, add_verb, log_in, options_for_one, parse_time, parse_timeout
from zonegw.cli.server.copies import building_in
from zonegw.cli.server.report import EXIT_SKIPPED
from zonegw.errors import ConfigError
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import FAILED, Job

if TYPE_CHECKING:
    from zonegw.servers.adapters.nova_records import Server
    from zonegw.servers.restore.builder import Builder
    from zonegw.servers.restore.options import RestoreOptions
    from zonegw.servers.rollback.plan import RollbackOutcome
    from zonegw.servers.rollback.run import Rollback

# The operator's clock may be ahead of the gateway's. A later time would choose the state that the rollback saves.
_FUTURE_MAX_S = 2


def add_command(verbs: Commands) -> None:
    text = "stop one server, save its present state, and roll back its disks; it keeps its ID, ports and firewall"
    add = add_verb(verbs, "rollback", text, _run)
    add_one(add, "server", from_any_zone=False)
    add_point(add)
    text = "take the last recovery point up to this time, like 2026-01-31T12:00Z; fails if that point is deleted"
    add("--at", type=parse_time, metavar="TIME", help=text)
    text = "end the server's unfinished rollback if it has changed no disk, and start the server as it was"
    add("--cancel", action="store_true", help=text)
    text = "don't back up the server afterwards; its newest recovery point then has the replaced state"
    add("--no-backup", action="store_true", help=text)
    add("--timeout", default="6h", type=parse_timeout, metavar="TIME", help="time limit per step; default: 6h")
    add("--dry-run", action="store_true", help="only show what would happen to each disk, and any obstacles")
    declare_irreversible(verbs.choices["rollback"])


def _run(arguments: argparse.Namespace) -> int:
    from zonegw.cli.server.rollback_output import print_result
    from zonegw.servers.rollback.plan import RollbackOutcome, find_server

    has_choice = arguments.point is not None or arguments.at is not None
    if arguments.cancel and has_choice:
        raise ConfigError("--cancel keeps the server's disks: leave out --point and --at")
    if not (arguments.cancel or has_choice):
        raise ConfigError("choose a recovery point with --point or --at: `zonegw server points` lists them")
    cloud = log_in(arguments)
    options = options_for_one(arguments, cloud)
    if options.at_s is not None and options.at_s > cloud.now_s() + _FUTURE_MAX_S:
        raise ConfigError("--at is in the future: choose a time from `zonegw server points`")
    remarks: list[str] = []
    with building_in(find_server(cloud, options).project, cloud, arguments, remarks) as builder:
        server = find_server(cloud, options)  # it may have changed during the wait for the lease
        outcome = RollbackOutcome(server.id, server.name, cloud.keystone.project_name(server.project))
        is_whole = True
        try:
            if arguments.cancel:
                _cancel(arguments, builder, server, outcome)
            else:
                is_whole = _roll_back(arguments, builder, server, options, outcome)
        except ServerError as error:
            outcome.clear_plan()
            outcome.end(FAILED, str(error))
    return print_result(arguments, cloud, outcome, remarks) or (0 if is_whole else EXIT_SKIPPED)


def _roll_back(
    arguments: argparse.Namespace, builder: Builder, server: Server, options: RestoreOptions, outcome: RollbackOutcome
) -> bool:
    """Plan the rollback, and predict or run it. Return whether it covers, verifies and backs up all disks."""
    from zonegw.cli.server.rollback_output import describe_choice, display_for, run_on_display
    from zonegw.servers.rollback.plan import plan_rollback
    from zonegw.servers.rollback.run import UNVERIFIED, Rollback

    plan = plan_rollback(builder.cloud, server, options, outcome)
    display = display_for(arguments)
    login = _login_options(arguments)
    rollback = Rollback(builder, plan, login, display)
    if arguments.dry_run:
        run_on_display(Job(outcome, rollback.predict), display, "Nothing was changed")
    else:
        for line in describe_choice(plan, rollback.list_warnings()):
            print(printable(line), file=sys.stderr, flush=True)
        confirm(arguments, *(printable(f"loss: {loss}") for loss in rollback.list_losses()))
        cancel = f"zonegw server rollback {server.id} --cancel {login}".strip()
        advice = (
            "The server may be stopped and locked, and Nova and Cinder continue the started work. Repeat the command "
            f"to finish it. If no disk has changed yet, this ends it instead: {cancel}"
        )
        run_on_display(Job(outcome, rollback.run), display, advice)
        if rollback.needs_backup and not _back_up(arguments, rollback, outcome):
            return False
    return not plan.is_incomplete and outcome.result != UNVERIFIED


def _back_up(arguments: argparse.Namespace, rollback: Rollback, outcome: RollbackOutcome) -> bool:
    """Back up a server that is rolled back, unless --no-backup is given. Return False if that has failed."""
    from zonegw.cli.server.rollback_output import display_for, run_on_display

    if not arguments.no_backup:
        display = display_for(arguments)
        advice = f"The rollback has finished, so don't repeat it. Back up the server: {rollback.backup_command}"
        run_on_display(Job(outcome, partial(rollback.back_up, display)), display, advice)
    if outcome.new_point is None:
        outcome.next_step = rollback.backup_command
    return arguments.no_backup or outcome.new_point is not None


def _cancel(arguments: argparse.Namespace, builder: Builder, server: Server, outcome: RollbackOutcome) -> None:
    from zonegw.cli.server.rollback_output import display_for, run_on_display
    from zonegw.servers.rollback.cancellation import cancel_rollback

    work = partial(cancel_rollback, builder, server, outcome, _login_options(arguments), is_dry=arguments.dry_run)
    run_on_display(Job(outcome, work), display_for(arguments), "Repeat the command")


def _login_options(arguments: argparse.Namespace) -> str:
    values = {
        "--os-cloud": arguments.os_cloud,
        "--os-region-name": arguments.os_region_name,
        "--os-cacert": arguments.os_cacert,
        "--role": None if arguments.role == "member" else arguments.role,
    }
    return " ".join(f"{option} {shlex.quote(str(value))}" for option, value in values.items() if value)
