"""`raftreg peer`: lists the voters, and changes them offline. `raftreg.cli.voters` has the online changes."""

from __future__ import annotations

import argparse
import shlex
from pathlib import Path
from typing import Any

from raftreg import errors, stored_peer
from raftreg.cli import voters
from raftreg.cli.connection import (
    DONE,
    FAILED,
    Commands,
    add_command,
    add_noun,
    advise_if_unreachable,
    call_registry,
    config_path,
    print_json,
)
from raftreg.cli.status import no_vote_yet, query_membership, role_of
from raftreg.client.configured import CONFIG_VARIABLE
from raftreg.offline import init, voter_change
from raftreg.offline.init import InitError
from raftreg.offline.voter_change import Change, Origin
from raftreg.service.printing import PlainTable, print_table
from raftreg.stored_peer import StoredPeer

_REWRITE = """\
Change the voters or their addresses offline, if the registry can't run. For a running registry, use `peer add` and
`peer remove`.

Stop all peers first. Run the command for each peer's directory, with the same list of all new voters; it prints what to
run on the other machines. If it is interrupted, run it again.
"""
_EXAMPLES = f"""\
  raftreg peer list
  raftreg peer list --offline --config /srv/registry
{voters.EXAMPLES}\
  raftreg peer rewrite /srv/registry --peer a=10.0.0.1:9590,10.0.0.1:9591 --peer b=10.0.0.2:9590,10.0.0.2:9591 \\
      --peer c=10.0.0.3:9590,10.0.0.3:9591
"""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "peer", summary, _EXAMPLES)
    listing = add_command(
        verbs,
        "list",
        "list the voters with address, role, connection, log index and generation of the voter set",
        _list,
    )
    listing.add_argument(
        "--offline", action="store_true", help="read the directories at --config instead of asking the peers"
    )
    voters.add_verbs(verbs)
    change = add_command(
        verbs,
        "rewrite",
        "change the voters in the directories of stopped peers, if the registry can't run",
        _rewrite,
        description=_REWRITE,
        connected=False,
    )
    change.add_argument(
        "directory", metavar="DIR", type=Path, nargs="?", help="directory of the cluster (with ca.key) or of a peer"
    )
    change.add_argument(
        "--config", type=Path, metavar="PATH", help=f"the configuration, instead of DIR; default ${CONFIG_VARIABLE}"
    )
    change.add_argument(
        "--peer",
        action="append",
        default=[],
        metavar="NAME=RAFT_HOST:PORT,API_HOST:PORT",
        help="a voter's name and addresses; once for each voter",
    )
    change.add_argument(
        "--after", metavar="SET", help="the former voter set, as printed by the command on the first machine"
    )
    change.add_argument("--offline", action="store_true", help="don't check that all peers are stopped")


# -- list ---------------------------------------------------------------------------------------------------------

_COLUMNS = ("name", "raft", "api", "role", "connected", "match", "generation")
_NO_RESPONSE = "no answer"  # the released value in JSON; the text output shows "no response"


def _list(arguments: argparse.Namespace) -> int:
    rows = _stored_rows(arguments) if arguments.offline else _running_rows(arguments)
    if arguments.json:
        print_json({"peers": rows})
    else:
        table = PlainTable(*_COLUMNS)
        for row in rows:
            table.add_row(*("-" if row[column] is None else str(row[column]) for column in _COLUMNS))
        print_table(table)
        for row in rows:
            if row["note"]:
                note = "no response" if row["note"] == _NO_RESPONSE else row["note"]
                print(f"{row['name'] or row['api']}: {note}")
    return DONE if any(row["role"] for row in rows) else FAILED


def _running_rows(arguments: argparse.Namespace) -> list[dict[str, Any]]:
    """Query the running peers, and return a row of `peer list` for each.

    `connected` and `match` are as the leader reports them, or another peer if no leader responds.
    """
    voters, answers = call_registry(arguments, query_membership)
    advise_if_unreachable(arguments, answers)
    statuses = {answer["name"]: answer for answer in answers.values() if not isinstance(answer, errors.RegistryError)}
    api = {answer["name"]: url for url, answer in answers.items() if not isinstance(answer, errors.RegistryError)}
    silent = [url for url, answer in answers.items() if isinstance(answer, errors.RegistryError)]
    witness = next((s for s in statuses.values() if s["role"] == "leader"), next(iter(statuses.values()), None))
    named = sorted({*voters, *statuses})
    if not named:
        return [_row(None, api=url, note=_NO_RESPONSE) for url in silent]
    raft = {name: voter["raft"] for name, voter in voters.items()}
    api = {name: voter["api"] for name, voter in voters.items()} | api
    return [_running_row(name, statuses.get(name), witness, raft.get(name), api.get(name)) for name in named]


def _running_row(
    name: str, status: dict[str, Any] | None, witness: dict[str, Any] | None, raft: str | None, api: str | None
) -> dict[str, Any]:
    link = witness["peers"].get(name, {}) if witness else {}
    own = witness is not None and witness["name"] == name
    if status is None:
        connected = link.get("connected")
        match = link.get("match")
        return _row(name, raft=raft, api=api, connected=connected, match=match, note=_NO_RESPONSE)
    role = role_of(status)
    notes = list(status["errors"])
    if role == "learner":
        notes.append(no_vote_yet(name))
    return _row(
        name,
        raft=raft,
        api=api,
        role=role,
        connected=True if own else link.get("connected"),
        match=status["last_index"] if own else link.get("match"),
        generation=status["voters"]["generation"],
        note="; ".join(notes) or None,
    )


def _row(name: str | None, **values: Any) -> dict[str, Any]:
    return {**dict.fromkeys((*_COLUMNS, "note")), "name": name, **values}


def _stored_rows(arguments: argparse.Namespace) -> list[dict[str, Any]]:
    path = config_path(arguments)
    rows = []
    for configured in stored_peer.load_peers(path) or [stored_peer.configured(path)]:
        name = configured.settings.name
        settings = configured.settings
        # An observer has no address for other peers, and is not in its own list.
        addresses = {"raft": settings.raft_peers.get(name), "api": settings.api_peers.get(name, settings.api_listen)}
        if configured.has_store:
            rows.append(_stored_row(stored_peer.read(configured), addresses))
        else:
            rows.append(_row(name, **addresses, note=f"{settings.data_dir} has no store"))
    return rows


def _stored_row(peer: StoredPeer, addresses: dict[str, Any]) -> dict[str, Any]:
    identity = peer.identity
    notes = [f"epoch {identity.epoch}, voters {', '.join(identity.peers)}, last log entry (term, index) {peer.last}"]
    if not peer.settled:
        notes.append(
            f"it takes part in no election before it has met a majority of {', '.join(identity.previous_peers)}"
        )
    if identity.peers != peer.settings.cluster_peers and not peer.changed_by_log:
        notes.append("its configuration has other voters: run `raftreg peer rewrite` again")
    return _row(
        identity.peer,
        **addresses,
        role="recovering" if peer.recovering else "stored",
        match=peer.last[1],
        generation=identity.membership_generation,
        note="; ".join(notes),
    )


# -- rewrite ------------------------------------------------------------------------------------------------------


def _rewrite(arguments: argparse.Namespace) -> int:
    if not arguments.peer:
        raise InitError("list all new voters with --peer NAME=RAFT_HOST:PORT,API_HOST:PORT")
    peers = [init.parse_peer(text) for text in arguments.peer]
    origin = Origin.parse(arguments.after) if arguments.after else None
    change = voter_change.plan(config_path(arguments), peers, origin)
    if not arguments.offline and not change.only_updates_copies:
        voter_change.check_peers_stopped(change)
    made = voter_change.carry_out(change)
    for line in report(change, made):
        print(line)
    return DONE


def report(change: Change, made: list[str], *, is_recovery: bool = False) -> list[str]:
    """Return the lines that describe an offline change of the voters, and the commands to run on other machines."""
    if change.origin is None:
        lines = [f"the voters are still {', '.join(change.names)}; their addresses were changed in {change.directory}"]
    else:
        generation = change.origin.generation + 1
        lines = [f"voter set of generation {generation}: {', '.join(change.names)} (was {', '.join(change.before)})"]
    if change.only_updates_copies:
        return lines
    here = {settings.name for settings in change.local} | set(made)
    lines += [f"  {name} is done" for name in change.names if name in here]
    lines += [f"  {name} is new: move {change.directory / name} to its machine" for name in made]
    lines += [f"  {name} was removed: never start it again" for name in change.removed]
    rest = [name for name in change.names if name not in here]
    if is_recovery:
        return lines + _after_recovery(change, rest)
    lines += [
        f"  on the machine of {name}: {_command(change, f'DIR-OF-{name}')}" for name in rest if name in change.kept
    ]
    lines += [
        f"  {peer.settings.data_dir} was never started, so its store was not changed. If it is the directory of "
        f"{peer.identity.peer} itself, start the others, then: raftreg rejoin --replace {peer.settings.data_dir}"
        for peer in change.copies
        if peer.identity.peer in change.kept
    ]
    new = [name for name in rest if name not in change.kept]
    if new:
        lines.append(f"  on the machine with ca.key, to create {', '.join(new)}: {_command(change, 'CLUSTER-DIR')}")
    elif not voter_change.has_authority(change.directory):
        lines.append(
            f"  on the machine with ca.key, so that commands find the peers: {_command(change, 'CLUSTER-DIR')}"
        )
    lines.append("  when all peers are done, start them with: raftreg serve DIR")
    return lines


def _after_recovery(change: Change, others: list[str]) -> list[str]:
    """Return the instructions for bringing the voters on other machines into the new epoch after a recovery.

    These voters usually still have their directories, and each can start as soon as it is rewritten.
    """
    lines = ["  start each peer as soon as it is done: systemctl start raftreg@NAME, or raftreg serve DIR"]
    for name in others:
        command = _command(change, f"DIR-OF-{name}")
        lines.append(f"  on the machine of {name}, move its old store away, then: {command} --offline")
    if others:
        creating = f"on the machine with ca.key, to create {', '.join(others)}: {_command(change, 'CLUSTER-DIR')}"
        lines.append(f"  only if their directories are lost, first of all {creating}")
    return [*lines, "  finally: raftreg verify --config DIR"]


def _command(change: Change, directory: str) -> str:
    words = ["raftreg", "peer", "rewrite", directory]
    for peer in change.peers:
        words += ["--peer", f"{peer.name}={peer.raft},{peer.api}"]
    if change.origin is not None:
        words += ["--after", str(change.origin)]
    return shlex.join(words)
