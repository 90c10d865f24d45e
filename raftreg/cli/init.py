"""`raftreg init`: creates the directories of a new cluster."""

from __future__ import annotations

import argparse
from pathlib import Path

from raftreg.cli.connection import DONE, Commands, add_command
from raftreg.model.feature_levels import FEATURE_LEVEL, FEATURE_LEVEL_MIN
from raftreg.offline import init
from raftreg.offline.init import Plan, PlannedPeer

_EXAMPLES = """\
  raftreg init /srv/registry
  raftreg init /srv/registry --peer a=10.0.0.1:9590,10.0.0.1:9591 --peer b=10.0.0.2:9590,10.0.0.2:9591 \\
      --peer c=10.0.0.3:9590,10.0.0.3:9591 --observer ams=192.0.2.7:9591 --gateway ams-1=ams --client orders
"""
_BACKUPS = "each peer writes an hourly backup into its subdirectory `backups`: copy that to another site regularly"


def add(commands: Commands, summary: str) -> None:
    parser = add_command(
        commands,
        "init",
        summary,
        _init,
        description="Without --peer, the cluster has a single peer on loopback. Running the command again changes "
        "nothing.",
        examples=_EXAMPLES,
        connected=False,
    )
    parser.add_argument("directory", metavar="DIR", type=Path, help="where to write the cluster's files")
    parser.add_argument(
        "--peer",
        action="append",
        default=[],
        metavar="NAME=RAFT_HOST:PORT,API_HOST:PORT",
        help="a voter's name and addresses; once for each voter",
    )
    parser.add_argument(
        "--observer", action="append", default=[], metavar="NAME=API_HOST:PORT", help="a read replica; may be repeated"
    )
    parser.add_argument(
        "--gateway", action="append", default=[], metavar="NAME=ZONE", help="create a certificate for this gateway"
    )
    parser.add_argument(
        "--client", action="append", default=[], metavar="NAME", help="create a certificate that only allocates IDs"
    )
    parser.add_argument(
        "--level",
        type=int,
        choices=range(FEATURE_LEVEL_MIN, FEATURE_LEVEL + 1),
        default=FEATURE_LEVEL,
        metavar="LEVEL",
        help=f"the initial feature level; lower it for peers or gateways of the previous release; "
        f"default: {FEATURE_LEVEL}, the newest",
    )
    parser.add_argument(
        "--declared",
        action="store_true",
        help="use static membership, and create no databases: the peers bootstrap the cluster once all have started, "
        "and recover from a lost disk automatically; a copy of the first peer needs `raftreg bootstrap`",
    )
    parser.add_argument("--offline", action="store_true", help="don't check that the addresses are unused")


def _init(arguments: argparse.Namespace) -> int:
    peers = [init.parse_peer(text) for text in arguments.peer]
    peers = peers or [PlannedPeer(init.DEFAULT_PEER, init.DEFAULT_RAFT, init.DEFAULT_API)]
    gateways = init.parse_gateways(arguments.gateway)
    observers = [init.parse_observer(text) for text in arguments.observer]
    plan = Plan(peers, gateways, arguments.client, observers, arguments.level, arguments.declared)
    init.check_plan(plan)
    if plan.declared:
        return _declare(arguments.directory, plan)
    if (existing := init.existing_cluster_id(arguments.directory, plan)) is not None:
        print(f"cluster {existing} is in {arguments.directory} already; nothing was changed")
        return DONE
    cluster_id = init.initialise(arguments.directory, plan, offline=arguments.offline)
    print(f"created cluster {cluster_id} in {arguments.directory}, with {', '.join(peer.name for peer in peers)}")
    for peer in peers:
        print(f"  start {peer.name} with: raftreg serve {arguments.directory / peer.name}")
    for observer in observers:
        print(f"  start {observer.name} with: raftreg serve --observer {arguments.directory / observer.name}")
    print("  if you copy a peer's directory, or start it after a day, run there once: raftreg bootstrap DIR")
    print(f"  {_BACKUPS}")
    print(f"  then add each zone: raftreg gateway add NAME --zone ZONE --config {arguments.directory}")
    _advise_on_zones(plan)
    print(f"  don't copy {arguments.directory / 'ca.key'} to the peers: with it, anyone can join the cluster")
    return DONE


def _declare(directory: Path, plan: Plan) -> int:
    if plan.observers or plan.level != FEATURE_LEVEL:
        raise init.InitError(
            "a cluster with --declared begins at the newest level and without observers: leave out --level, and use "
            "`raftreg observer add` when it runs"
        )
    if init.existing_cluster_id(directory, plan) is not None:
        print(f"the files are in {directory} already; nothing was changed")
        return DONE
    init.initialise(directory, plan, offline=True)
    print(f"created certificates and configurations in {directory}, for {', '.join(peer.name for peer in plan.peers)}")
    print(f"  give each peer its directory, and start all of them with: raftreg serve {directory}/NAME")
    first = min(peer.name for peer in plan.peers)
    print(f"  if you copy the directory of {first}, or start it after a day, run there once: raftreg bootstrap DIR")
    print(f"  {_BACKUPS}")
    _advise_on_zones(plan)
    print(f"  don't copy {directory / 'ca.key'} to the peers: with it, anyone can join the cluster")
    return DONE


def _advise_on_zones(plan: Plan) -> None:
    if len(set(plan.gateways.values())) > 1:
        print("  before its gateway starts, give each zone its projects: raftreg zone add ZONE --project ID")
