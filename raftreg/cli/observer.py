"""`raftreg observer`: creates the directory of an observer. It needs the cluster's certificate authority."""

from __future__ import annotations

import argparse
import asyncio
from pathlib import Path

from raftreg import config, errors, stored_peer
from raftreg.cli.connection import DONE, Commands, add_command, add_noun
from raftreg.client.client import Client
from raftreg.client.configured import LEARNT, operator_files, tls_options
from raftreg.client.known_revocations import KnownRevocations
from raftreg.config import PeerConfig
from raftreg.credentials import certificates
from raftreg.offline import init
from raftreg.offline.init import ClusterIdentity, InitError, PlannedObserver
from raftreg.storage.directories import fill_directory, is_vacant
from raftreg.storage.identity import has_store, read_identity

_REQUEST_DEADLINE_S = 1.0
_EXAMPLES = """\
  raftreg observer add /srv/registry ams=192.0.2.7:9591
                                                   then copy /srv/registry/ams there, and start it with
                                                   raftreg serve --observer /srv/registry/ams
"""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "observer", summary, _EXAMPLES)
    adding = add_command(
        verbs,
        "add",
        "create configuration, certificate and empty store of an observer",
        _add,
        description="They are written to DIR/NAME. DIR is the directory from `raftreg init`, with ca.key. If DIR no "
        "longer contains a voter's directory, list the voters with --peer; one of them must be running. The voters' "
        "configurations don't change.",
        connected=False,
    )
    adding.add_argument("directory", metavar="DIR", type=Path, help="the directory that `raftreg init` wrote")
    adding.add_argument("observer", metavar="NAME=API_HOST:PORT", help="the observer's name and API address")
    adding.add_argument(
        "--peer",
        action="append",
        default=[],
        metavar="NAME=RAFT_HOST:PORT,API_HOST:PORT",
        help="a voter's name and addresses; once for each voter",
    )
    adding.add_argument(
        "--offline",
        action="store_true",
        help="don't check that the address is unused, and don't ask the registry for its current voters",
    )


def _add(arguments: argparse.Namespace) -> int:
    directory: Path = arguments.directory
    planned = init.parse_observer(arguments.observer)
    voters = [init.parse_peer(text) for text in arguments.peer]
    raft_peers = {v.name: v.raft for v in voters}
    api_peers = {v.name: f"https://{v.api}" for v in voters}
    known = _voter_beside(directory)
    may_run = bool(voters) and not arguments.offline
    if not voters and known is not None:
        raft_peers = known.raft_peers
        api_peers = known.api_peers
        present = {} if arguments.offline else _present_voters(directory, known)
        if present:
            raft_peers = {name: voter["raft"] for name, voter in present.items()}
            api_peers = {name: voter["api"] for name, voter in present.items()}
            may_run = True
    if not _is_made(directory / planned.name, planned, raft_peers):
        _check(directory, planned, raft_peers)
        if not arguments.offline:
            init.check_addresses_unused([planned.api])
        _make(directory, planned, raft_peers, api_peers, _identity(directory, known, api_peers, may_run=may_run))
    cluster_id = read_identity(directory / planned.name).cluster_id
    print(f"observer {planned.name} of cluster {cluster_id} is in {directory / planned.name}")
    print(f"  copy it to its machine and start it with: raftreg serve --observer {directory / planned.name}")
    return DONE


def _present_voters(directory: Path, known: PeerConfig) -> dict[str, dict[str, str]]:
    """Return the `raft` and `api` addresses of the running registry's voters by name, or {} if it can't be queried."""
    files = operator_files(directory)

    async def ask() -> dict[str, dict[str, str]]:
        learnt = directory / LEARNT
        tls = tls_options(files, [directory]) if files else {}
        async with Client(
            known.api_peers, learnt=learnt, deadline_s=_REQUEST_DEADLINE_S, adaptive=True, **tls
        ) as registry:
            voters = {name: voter for name, voter in (await registry.voters()).items() if voter["votes"]}
            addresses = {name: {"raft": voter["raft"], "api": voter["api"]} for name, voter in voters.items()}
            for name in addresses.keys() & known.raft_peers.keys() - registry.moved:
                # A configured address may be that of a proxy.
                addresses[name] = {
                    "raft": known.raft_peers[name],
                    "api": known.api_peers.get(name, addresses[name]["api"]),
                }
            return addresses

    try:
        return asyncio.run(ask()) if files is not None else {}
    except errors.RegistryError:
        return {}


def _voter_beside(directory: Path) -> PeerConfig | None:
    """Return the configuration of a voter in the cluster's directory, or None."""
    files = config.files_below(directory)
    return next((settings for settings in map(config.load, files) if not settings.observer), None)


def _is_made(directory: Path, planned: PlannedObserver, raft_peers: dict[str, str]) -> bool:
    """Return whether an earlier run has already created this observer completely, and it has never been started."""
    if not (directory / config.FILE_NAME).is_file():
        return False
    configured = stored_peer.configured(directory)
    settings = configured.settings
    same = (settings.observer, settings.api_listen, settings.raft_peers) == (True, planned.api, raft_peers)
    return same and configured.has_store and stored_peer.read(configured).last == (0, 0)


def _check(directory: Path, planned: PlannedObserver, raft_peers: dict[str, str]) -> None:
    if not (directory / "ca.key").is_file():
        raise InitError(f"{directory} has no ca.key; use the cluster's directory from `raftreg init`")
    if not is_vacant(directory / planned.name, config.FILE_NAME):
        raise InitError(f"{directory / planned.name} exists already; choose another name, or move it away")
    if not raft_peers:
        raise InitError(f"{directory} has no voter's directory; list the voters with --peer")
    if planned.name in raft_peers:
        raise InitError(f"{planned.name} is a voter; an observer needs a name of its own")


def _identity(
    directory: Path, known: PeerConfig | None, api_peers: dict[str, str], *, may_run: bool
) -> ClusterIdentity:
    """Return the cluster's identity from a running voter, or else from a voter's database in the directory.

    That database may be the unused one from `raftreg init`, whose epoch is outdated after a restore.
    """
    files = operator_files(directory)
    stored = read_identity(known.data_dir) if known is not None and has_store(known.data_dir) else None
    if files is not None and (may_run or stored is None):
        try:
            return init.fetch_identity(list(api_peers.values()), KnownRevocations(files, [directory]).context)
        except InitError:
            if stored is None:
                raise
    if stored is None:
        raise InitError(f"{directory} has neither a voter's store nor an operator's certificate for a running voter")
    return ClusterIdentity(
        stored.cluster_id, stored.epoch, stored.membership_generation, stored.previous_peers, stored.peers
    )


def _make(
    directory: Path,
    planned: PlannedObserver,
    raft_peers: dict[str, str],
    api_peers: dict[str, str],
    identity: ClusterIdentity,
) -> None:
    authority = certificates.load_authority(directory)
    with fill_directory(directory / planned.name, config.FILE_NAME) as unfinished:
        init.make_observer(unfinished, planned, raft_peers, api_peers, authority, identity)
