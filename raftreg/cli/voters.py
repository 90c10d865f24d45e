"""The subcommands of `raftreg peer` that change the voters while the registry runs."""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import Awaitable
from typing import Any, TypeVar

from raftreg import errors
from raftreg.cli.connection import DONE, Commands, add_command, call_registry, config_path, print_json, print_result
from raftreg.cli.progress import bar
from raftreg.client.client import Client
from raftreg.client.status import MemberStatus
from raftreg.config import ConfigError, split_address
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Subject
from raftreg.offline import joining
from raftreg.offline.init import InitError
from raftreg.offline.joining import Invitation, Token

_POLL_S = 0.25
_POLL_MAX_S = 10.0
_EXPLAIN_AFTER_S = 30.0
_ATTEMPTS = 20
T = TypeVar("T")
_ADD = """\
Add a voter. The command prints what to run on the new machine, and waits: the new peer gets the data first, and then
becomes a voter. It needs ca.key, so run it where `raftreg init` was run. It can be repeated.
"""
_REPLACE = """\
Add a voter and then remove another one, which may be dead. The command prints what to run on the new machine, and
waits. It needs ca.key, so run it where `raftreg init` was run. It can be repeated.
"""
EXAMPLES = """\
  raftreg peer add d --raft 10.0.0.4:9590 --api 10.0.0.4:9591
  raftreg peer replace c d --raft 10.0.0.4:9590 --api 10.0.0.4:9591
  raftreg peer promote d                           after `peer add --no-wait`
  raftreg peer remove c
  raftreg peer move c --raft 10.0.0.9:9590 --api 10.0.0.9:9591
"""


def add_verbs(verbs: Commands) -> None:
    adding = add_command(verbs, "add", "add a voter while the registry runs", _add, description=_ADD)
    adding.add_argument("name", metavar="NAME", help="the new peer's name")
    replacing = add_command(
        verbs,
        "replace",
        "replace a voter, for example a dead machine, while the registry runs",
        _replace,
        description=_REPLACE,
    )
    replacing.add_argument("old", metavar="OLD", help="the voter to remove")
    replacing.add_argument("name", metavar="NEW", help="the name of the new voter; it may be the old voter's name")
    moving = add_command(
        verbs,
        "move",
        "announce a peer's new addresses to the other peers",
        _move,
        description="Then correct `listen` under [raft] and [api] in the peer's own raftreg.toml, and restart it.",
    )
    moving.add_argument("name", metavar="NAME", help="the peer's name")
    for parser in (adding, replacing, moving):
        parser.add_argument("--raft", required=True, metavar="HOST:PORT", help="the peer's address for the other peers")
        parser.add_argument("--api", required=True, metavar="HOST:PORT", help="the peer's address for clients")
    for parser in (adding, replacing):
        parser.add_argument(
            "--no-wait",
            action="store_true",
            help="return immediately; promote the peer later with `raftreg peer promote`",
        )
    for verb, text, run in (
        ("promote", "promote a new peer to voter once it has caught up; `peer add` does this automatically", _promote),
        ("remove", "remove a voter, which may be dead, while the registry runs", _remove),
    ):
        parser = add_command(verbs, verb, text, run)
        parser.add_argument("name", metavar="NAME", help="the peer's name")


# -- new voters ---------------------------------------------------------------------------------------------------


def _add(arguments: argparse.Namespace) -> int:
    return call_registry(arguments, lambda registry: _add_voter(registry, arguments))


def _replace(arguments: argparse.Namespace) -> int:
    return call_registry(arguments, lambda registry: _replace_voter(registry, arguments))


async def _replace_voter(registry: Client, arguments: argparse.Namespace) -> int:
    voters = await _voters(registry)
    old = arguments.old
    if old not in voters and old not in await registry.removed_voters():
        raise InitError(f"{old} is not a voter; the voters are {', '.join(voters)}")
    if old == arguments.name and old in voters and voters[old]["votes"]:
        if voters[old]["connected"]:
            raise InitError(
                f"{old} is running, and two peers can't have one name at the same time: stop it first, or give the new "
                "machine another name"
            )
        await _await_change(registry.remove_voter(old))
        others = ", ".join(name for name, voter in voters.items() if voter["votes"] and name != old)
        _print_text(
            arguments, f"{old} was removed, and its machine can't return. Keep {others} running until the new one votes"
        )
    status = await _add_voter(registry, arguments)
    if status == DONE and arguments.old != arguments.name:
        if arguments.no_wait:
            _print_text(
                arguments, f"then run: raftreg peer promote {arguments.name}; raftreg peer remove {arguments.old}"
            )
        else:
            await _await_change(registry.remove_voter(arguments.old))
            _print_text(arguments, f"{arguments.old} was removed")
    return status


def _url(arguments: argparse.Namespace) -> str:
    return f"https://{arguments.api}"


async def _add_voter(registry: Client, arguments: argparse.Namespace) -> int:
    for address in (arguments.raft, arguments.api):
        try:
            split_address(address)
        except ValueError as error:
            raise InitError(str(error)) from None
    name = arguments.name
    authority = authority_of(arguments)
    incarnation = await _await_change(registry.add_voter(name, arguments.raft, _url(arguments)))
    voters = await _voters(registry)
    if voters[name]["votes"]:
        if not voters[name]["connected"]:
            raise InitError(
                f"{name} is a voter already, and not connected: start it, or if its machine is lost, run `raftreg peer "
                f"replace {name} {name}` with the same options"
            )
        _print_text(arguments, f"{name} is a voter already")
        return DONE
    if not voters[name]["connected"]:
        token = await _invite(registry, authority, arguments, incarnation, voters)
        if arguments.json:
            print_json({"name": name, "token": str(token), "valid_s": joining.VALID_S})
        else:
            print(f"on the machine of {name}, within an hour:\n")
            print(f"  raftreg join {token} DIR\n  raftreg serve DIR\n", flush=True)
            if not arguments.no_wait:
                print("waiting for the new peer. You can press Ctrl-C and repeat this command later", flush=True)
                print(f"to give up, run `raftreg peer remove {name}`", flush=True)
    if not arguments.no_wait:
        await _promote_when_ready(registry, name)
        _print_text(arguments, f"{name} is a voter now")
    return DONE


def authority_of(arguments: argparse.Namespace) -> certificates.Authority:
    """Load the certificate authority from the cluster's directory, which --config names. Raises InitError."""
    try:
        return certificates.load_authority(config_path(arguments))
    except ConfigError as error:
        raise InitError(f"{error}. Run this where `raftreg init` was run: it needs ca.key") from None


async def _voters(registry: Client) -> dict[str, MemberStatus]:
    """Return the voters and learners from the leader, since only it knows which are connected. Raises NoQuorum."""
    for _ in range(_ATTEMPTS):
        voters = await registry.voters()  # after a follower's response, the next request goes to the leader
        if all(voter["connected"] is not None for voter in voters.values()):
            return voters
        await asyncio.sleep(_POLL_S)
    raise errors.NoQuorum("no leader responds; see `raftreg status`, then repeat the command")


def _print_text(arguments: argparse.Namespace, text: str) -> None:
    if not arguments.json:
        print(text, flush=True)


async def _invite(
    registry: Client,
    authority: certificates.Authority,
    arguments: argparse.Namespace,
    incarnation: int,
    voters: dict[str, MemberStatus],
) -> Token:
    """Store an encrypted invitation with the new peer's certificate at the reachable voters; return its join token."""
    status = await registry.status()
    name = arguments.name
    hosts = [split_address(address)[0] for address in (arguments.raft, arguments.api)]
    made = certificates.create_credentials(authority, Subject(name, "peer", incarnation=incarnation), hosts)
    urls = [voter["api"] for other, voter in voters.items() if other != name and voter["api"]]
    token = Token.make(authority, urls)
    invitation = Invitation(
        name=name,
        cluster_id=status["cluster_id"],
        epoch=status["epoch"],
        generation=status["voters"]["generation"],
        founders=status["voters"]["founders"],
        previous=status["voters"]["previous"],
        incarnation=incarnation,
        raft={other: voter["raft"] for other, voter in voters.items() if voter["raft"]},
        api={other: voter["api"] for other, voter in voters.items() if voter["api"]},
        ca=certificates.certificate_pem(authority.certificate),
        cert=made.pem,
        key=certificates.key_pem(made.key),
    )
    return await joining.store_invitation(registry, token, invitation)


async def _promote_when_ready(registry: Client, name: str) -> None:
    """Wait until the new peer has caught up, and promote it. If it takes long to connect, print the reason."""
    largest_lag = 1
    began = time.monotonic()
    last_message = ""
    with bar(f"{name} catches up") as progress:
        while True:
            try:
                return await registry.promote_voter(name)
            except errors.Unavailable as waiting:
                behind = waiting.details.get("behind")
                if behind is not None:
                    largest_lag = max(largest_lag, behind)
                    progress(largest_lag - behind, largest_lag)
                elif waiting.message != last_message and time.monotonic() - began > _EXPLAIN_AFTER_S:
                    last_message = waiting.message
                    print(last_message, file=sys.stderr, flush=True)
            await asyncio.sleep(_pause_after(time.monotonic() - began))


def _pause_after(waited_s: float) -> float:
    """Return the seconds until the next attempt to promote a peer: a tenth of the wait so far, within limits.

    The leader logs each refused attempt, and the operator may take an hour to start the peer.
    """
    return min(max(waited_s / 10, _POLL_S), _POLL_MAX_S)


# -- the other verbs ----------------------------------------------------------------------------------------------


def _promote(arguments: argparse.Namespace) -> int:
    return _run_change(arguments, lambda registry: registry.promote_voter(arguments.name), "is a voter now")


def _remove(arguments: argparse.Namespace) -> int:
    return _run_change(arguments, lambda registry: registry.remove_voter(arguments.name), "was removed")


def _move(arguments: argparse.Namespace) -> int:
    moved = f"is at {arguments.raft} for peers and at {arguments.api} for clients now"
    status = _run_change(arguments, lambda r: r.move_voter(arguments.name, arguments.raft, _url(arguments)), moved)
    _print_text(arguments, "now correct `listen` under [raft] and [api] in its raftreg.toml, and restart it")
    return status


async def _await_change(change: Awaitable[T]) -> T:
    """Await a membership change and return its result. If its outcome is unknown, add advice to the error."""
    try:
        return await change
    except errors.OutcomeUnknown as error:
        raise errors.OutcomeUnknown(
            f"no majority has confirmed the change: {error.message}. Start the voters that are down (see `raftreg peer "
            "list`) and repeat the command. If a majority is permanently lost, use `raftreg recover`"
        ) from None


def _run_change(arguments: argparse.Namespace, change: Any, done: str) -> int:
    async def changed(registry: Client) -> dict[str, Any]:
        await _await_change(change(registry))
        return await registry.voters()

    voters = call_registry(arguments, changed)
    names = ", ".join(name for name, voter in voters.items() if voter["votes"])
    return print_result(arguments, {"voters": voters}, f"{arguments.name} {done}; the voters are {names}")
