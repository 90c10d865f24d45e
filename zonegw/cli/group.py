"""The commands that manage a zone's group of gateways: `zonegw group`, `peer`, `leader`, `join`, `rejoin` and
`recover`.
"""

import argparse
from functools import partial
from pathlib import Path
from typing import Any

from raftreg.service.command_line.confirmation import confirm, declare_irreversible
from raftreg.service.handwritten_files import input_lines
from raftreg.service.printing import PlainTable
from zonegw.cli.connection import (
    Commands,
    Refused,
    add_directory,
    add_noun,
    add_verb,
    add_witness,
    call_gateway,
    load_config,
    load_peer_config,
    show,
)
from zonegw.errors import ConfigError, HasOnlyCopy

_GROUP_EXAMPLES = """\
  zonegw group init a --raft 10.0.0.1:9390 --api 10.0.0.1:9391 --config zonegw.toml
  zonegw group authority /etc/raftreg/groups/ams
  zonegw group bootstrap --config zonegw.toml
"""
_PEER_EXAMPLES = """\
  zonegw peer list --config zonegw.toml
  zonegw peer add b --raft 10.0.0.2:9390 --api 10.0.0.2:9391 --config zonegw.toml
  zonegw peer add w --raft 10.0.0.9:9390 --witness --config zonegw.toml
  zonegw peer move b --raft 10.0.1.2:9390 --api 10.0.1.2:9391 --config zonegw.toml
  zonegw peer remove b --config zonegw.toml
"""
_LEADER_EXAMPLES = """\
  zonegw leader transfer --config zonegw.toml
  zonegw leader transfer b --config zonegw.toml
"""


def add_group(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "group", summary, _GROUP_EXAMPLES)
    init = add_verb(
        verbs, "init", "make this stopped gateway the first peer of a group; it keeps its state and data", _init
    )
    _add_addresses(init, needs_api=True)
    authority = add_verb(
        verbs,
        "authority",
        "create the certificate authority for a group with static membership",
        _authority,
        description="Give both files to all gateways of the zone, as group.authority. Running the command again "
        "changes nothing.",
    )
    authority.add_argument("directory", metavar="DIR", type=Path, help="the directory for ca.pem and ca.key")
    add_verb(
        verbs,
        "bootstrap",
        "request once that empty gateways with static membership begin a new group",
        _bootstrap,
        description="Run it at the gateway whose name sorts first, which may be running. The request expires after a "
        "day. If the group has had data, mount its volumes instead: a new group lacks their queued writes.",
    )


def add_peer(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "peer", summary, _PEER_EXAMPLES)
    add_verb(verbs, "list", "show the peers, their roles, and how far they lag", _list)
    adding = add_verb(verbs, "add", "add a peer, and print the token with which its machine joins", _add)
    _add_addresses(adding)
    adding.add_argument("--witness", action="store_true", help="add a witness, which only votes and needs no --api")
    _add_addresses(add_verb(verbs, "move", "change the addresses of a peer; restart it afterwards", _move))
    removing = add_verb(verbs, "remove", "remove a peer permanently, even if it is down", _remove)
    removing.add_argument("name", metavar="NAME", help="the peer's name")
    declare_irreversible(removing)
    removing.add_argument("--force", dest="yes", action="store_true", help="the same as --yes")


def add_leader(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "leader", summary, _LEADER_EXAMPLES)
    transfer = add_verb(verbs, "transfer", "transfer leadership to another gateway; no request fails", _transfer)
    transfer.add_argument(
        "name",
        metavar="NAME",
        nargs="?",
        help="the new leader; default: another gateway, preferably healthy and with the longest log",
    )


def add_join(commands: Commands, summary: str) -> None:
    joining = add_verb(commands, "join", summary, _join)
    joining.add_argument(
        "token",
        metavar="TOKEN",
        help="the join token; use - to read it from standard input, so that `ps` doesn't show it",
    )
    add_directory(joining)
    add_witness(joining)


def add_rejoin(commands: Commands, summary: str) -> None:
    rejoining = add_verb(commands, "rejoin", summary, _rejoin)
    add_directory(rejoining)
    add_witness(rejoining)


def add_recover(commands: Commands, summary: str) -> None:
    recovering = add_verb(
        commands,
        "recover",
        summary,
        _recover,
    )
    add_directory(recovering)
    recovering.add_argument("--dry-run", action="store_true", help="only show the log position and what would be lost")
    declare_irreversible(recovering)


def _add_addresses(verb: argparse.ArgumentParser, *, needs_api: bool = False) -> None:
    verb.add_argument("name", metavar="NAME", help="the peer's name in the group, for example its host name")
    verb.add_argument(
        "--raft",
        metavar="HOST:PORT",
        required=True,
        help="the address at which other peers reach its group.raft_listen",
    )
    verb.add_argument(
        "--api",
        metavar="HOST:PORT",
        required=needs_api,
        help="the address at which other peers reach its group.api_listen",
    )


def _init(arguments: argparse.Namespace) -> int:
    from zonegw.group import offline

    offline.bootstrap_group(load_config(arguments), arguments.name, arguments.raft, arguments.api)
    message = (
        f"{arguments.name} is a group of one. Start it with `zonegw serve`, then add others with `zonegw peer add`."
    )
    return show(arguments, {"name": arguments.name}, message)


def _authority(arguments: argparse.Namespace) -> int:
    from zonegw.group.directory import create_authority

    is_new = create_authority(arguments.directory)
    message = "created ca.pem and ca.key in {}" if is_new else "{} has an authority already; nothing was changed"
    return show(arguments, {"changed": is_new}, message.format(arguments.directory))


def _bootstrap(arguments: argparse.Namespace) -> int:
    from zonegw.group.declared import request_bootstrap

    is_new = request_bootstrap(load_config(arguments))
    message = "may begin a new group once, within a day" if is_new else "is in a group already; nothing was changed"
    return show(arguments, {"changed": is_new}, f"this gateway {message}")


def _group_request(arguments: argparse.Namespace, method: str, path: str, **body: Any) -> Any:
    if load_config(arguments).group is None:
        raise ConfigError("this is a single gateway, not part of a group: to create a group, see `zonegw group init`")
    return call_gateway(arguments, method, path, **body)


def _list(arguments: argparse.Namespace) -> int:
    group = _group_request(arguments, "GET", "/group")
    table = PlainTable("name", "role", "connected", "lag", "raft", "api", title=f"peers, as {group['name']} sees them")
    for name, peer in group["peers"].items():
        connected = {None: "unknown", True: "yes", False: "NO"}[peer["connected"]]
        lag = str(peer["behind"]) if peer["connected"] and peer["behind"] is not None else "-"
        table.add_row(
            name, _role(name, peer, group), connected, lag, peer["raft"], peer["api"].removeprefix("https://")
        )
    return show(arguments, group, table, *group["errors"])


def _role(name: str, peer: dict[str, Any], group: dict[str, Any]) -> str:
    if peer["recovering"]:
        return "recovering"
    if not peer["votes"]:
        return "learner"
    if not peer["api"]:
        return "witness"
    return "leader" if name == group["leader"] else "follower"


def _add(arguments: argparse.Namespace) -> int:
    if arguments.witness == bool(arguments.api):
        raise ConfigError("give --api for a gateway, or --witness for a peer that only votes")
    added = _group_request(arguments, "POST", f"/group/peers/{arguments.name}", raft=arguments.raft, api=arguments.api)
    witness = " --witness" if arguments.witness else ""
    message = (
        f"On the machine of {arguments.name}, within an hour:\n\n"
        f"  zonegw join{witness} {added['token']}\n"
        f"  zonegw serve{witness}\n\n"
        "It votes as soon as it has caught up; `zonegw peer list` shows that."
    )
    return show(arguments, added, message)


def _move(arguments: argparse.Namespace) -> int:
    moved = _group_request(arguments, "PATCH", f"/group/peers/{arguments.name}", raft=arguments.raft, api=arguments.api)
    message = f"{arguments.name} has new addresses. Adjust its group.raft_listen and api_listen, and restart it."
    return show(arguments, moved, message)


def _remove(arguments: argparse.Namespace) -> int:
    remove = partial(_group_request, arguments, "DELETE", f"/group/peers/{arguments.name}")
    try:
        removed = remove(force=False)
    except Refused as refusal:
        # --yes also overrides a check that fails, as when a data store doesn't respond.
        if refusal.kind != HasOnlyCopy.__name__ and not arguments.yes:
            raise
        confirm(arguments, str(refusal))
        removed = remove(force=True)
    message = (
        f"{arguments.name} is removed, and stops if it runs. Delete its data_dir, its group.directory and its keys."
    )
    return show(arguments, removed, message)


def _transfer(arguments: argparse.Namespace) -> int:
    done = _group_request(arguments, "POST", "/group/transfer", to=arguments.name)
    return show(arguments, done, f"{done['to']} is the leader now.")


def _join(arguments: argparse.Namespace) -> int:
    from zonegw.group import offline

    token = next(input_lines()).strip() if arguments.token == "-" else arguments.token
    record = offline.join(load_peer_config(arguments), token)
    return show(
        arguments, {"name": record.name}, f"{record.name} has joined zone {record.zone}. {_start_hint(arguments)}"
    )


def _rejoin(arguments: argparse.Namespace) -> int:
    from zonegw.group import offline

    record = offline.rejoin(load_peer_config(arguments))
    message = f"{record.name} has an empty store. It votes again when it has caught up; all other peers must run."
    return show(arguments, {"name": record.name}, f"{message} {_start_hint(arguments)}")


def _start_hint(arguments: argparse.Namespace) -> str:
    return f"Start it with `zonegw serve{' --witness' if arguments.witness else ''}`."


def _recover(arguments: argparse.Namespace) -> int:
    from zonegw.group import offline

    config = load_config(arguments)
    survivor = offline.survivor(config)
    others = ", ".join(survivor.others) or "none"
    document = {
        "name": survivor.name,
        "term": survivor.term,
        "index": survivor.index,
        "others": list(survivor.others),
        "dropped": survivor.doubtful,
        "recovered": not arguments.dry_run,
    }
    losses = [
        f"{survivor.name} has the log up to term {survivor.term}, index {survivor.index}. Other peers: {others}.",
        "If several gateways are left, choose the one with the highest term, then index. Writes that it lacks and "
        "that had not reached the registry are lost, and so are image data that only the others have.",
    ]
    if survivor.doubtful:
        losses.append(
            f"The last {survivor.doubtful} log entries are dropped: they are not known to be committed, and their "
            "image numbers may belong to other images. Writes of the last moment before the failure may be missing."
        )
    if survivor.loss is not None:
        losses.append(f"Note that {survivor.loss}.")
    if arguments.dry_run:
        return show(arguments, document, *losses, "dry run: nothing was changed")
    confirm(arguments, *losses)
    offline.recover(config)
    message = f"{survivor.name} is a group of one. Start it, then add peers with `zonegw peer add`."
    if survivor.others:
        message += (
            f"\nNever start the removed peers again ({others}): unless they reach {survivor.name}, "
            "they act as the zone too."
        )
    return show(arguments, document, message)
