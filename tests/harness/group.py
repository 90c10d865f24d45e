"""A real group of gateways for tests, in this process: Raft over TLS on loopback, and a directory for each peer.

async with group(tmp_path, "abc") as zone:       # without a registry
    image = await zone["b"].create(name="cirros")
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import io
import itertools
import json
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import aiohttp

from tests.harness.gateway import WAIT_S, Zone, add_zone, plain_tokens, seed, settings, until
from tests.harness.registry import free_ports
from zonegw.cli import main as cli
from zonegw.config import gateway as config
from zonegw.database.id_pool import IdPool
from zonegw.group import offline
from zonegw.group.gateway import GroupGateway, Witness
from zonegw.main import Gateway

# The peers share a process with the test. When a busy machine stops it for a second, no link may break and no leader
# change. Tests of failure detection use real processes or the simulator.
_STEADY = "raft_min_timeout_s = 20\nraft_max_timeout_s = 21\nleader_fallback_s = 20\nlink_silence_s = 30\n"
_parser = functools.cache(cli.parser)


class Group:
    """The peers of one zone's group, by name. Upper-case names are witnesses.

    `rules` are TOML lines of [group], and `options` are arguments of `settings`.
    """

    def __init__(self, directory: Path, http: aiohttp.ClientSession, rules: str, options: dict[str, Any]) -> None:
        self.directory = directory
        self._http = http
        self._rules = rules
        self._options = options
        self._addresses: dict[str, tuple[str, str]] = {}
        self.running: dict[str, GroupGateway | Witness] = {}

    def __getitem__(self, name: str) -> Zone:
        """Return the clients of one gateway. Only the methods of `Zone` that use HTTP work."""
        return Zone(cast("Gateway", self.gateway(name)), self._http, plain_tokens(self.directory / name))

    def gateway(self, name: str) -> GroupGateway:
        peer = self.running[name]
        assert isinstance(peer, GroupGateway)
        return peer

    @property
    def gateways(self) -> list[str]:
        return [name for name in self.running if name.islower()]

    def file(self, name: str) -> Path:
        """Return the path of a peer's configuration file."""
        return self.directory / name / "zonegw.toml"

    def configure(self, name: str) -> config.Config:
        """Write and return the configuration of a peer. All peers share the tokens of the first."""
        if name not in self._addresses:
            raft, api = (f"127.0.0.1:{port}" for port in free_ports(2))
            self._addresses[name] = raft, api
        first = self.directory / next(iter(self._addresses))
        own = self.directory / name
        own.mkdir(parents=True, exist_ok=True)
        for tokens in ("tokens.json", "plain-tokens") if own != first else ():
            shutil.copy(first / tokens, own)
        raft, api = self._addresses[name]
        table = f'[group]\ndirectory = "group"\nraft_listen = "{raft}"\napi_listen = "{api}"\nunready_s = 0\n'
        more = f"{self._options.get('more', '')}\n{table}{self._rules}\n[group.timing]\n{_STEADY}"
        return settings(own, **self._options | {"more": more})

    async def bootstrap(self, name: str) -> None:
        """Bootstrap the group with this gateway. Without a registry, a new gateway gets the image numbers 1 to 1000."""
        configuration = self.configure(name)
        await add_zone(**self._options)
        if "registry" not in self._options and not configuration.data_dir.exists():
            seed(configuration, lambda txn: IdPool(configuration.limits).add(txn, 1, 1000, 1))
        await asyncio.to_thread(offline.bootstrap_group, configuration, name, *self._addresses[name])
        await self.start(name)
        await self.leader()

    async def invite(self, name: str) -> str:
        """Configure a new peer, run `zonegw peer add` for it, and return its join token."""
        self.configure(name)
        raft, api = self._addresses[name]
        kind = ("--witness",) if name.isupper() else ("--api", api)
        return str((await self.command(self.gateways[-1], "peer", "add", name, "--raft", raft, *kind))["token"])

    async def add(self, name: str) -> None:
        """Add a peer as an operator does, and wait until all count it as a voter."""
        token = await self.invite(name)
        await self.command(name, "join", token, *(("--witness",) if name.isupper() else ()))
        await self.start(name)
        await self.settled()

    async def settled(self) -> None:
        """Wait until all running peers vote and are connected with each other."""

        def are_linked() -> bool:
            rafts = [peer.replica.raft for peer in self.running.values()]
            return all(
                not raft.recovering and not raft.members.pending and raft.status.voters >= self.running.keys()
                and all(raft.is_connected(name) for name in self.running if name != raft.name)
                and not raft.status.recovering_peers
                for raft in rafts
            ) and all(
                self.gateway(name).replica.works(other) for name, other in itertools.permutations(self.gateways, 2)
            )  # fmt: skip

        await until(are_linked, "all peers to vote")

    async def start(self, name: str) -> None:
        if name.isupper():
            self.running[name] = await Witness(config.load_witness(self.file(name))).__aenter__()
        else:
            configuration = config.load(self.file(name))
            assert configuration.group is not None
            self.running[name] = await GroupGateway(configuration, configuration.group).__aenter__()

    async def stop(self, name: str) -> None:
        """Stop a peer gracefully, as SIGTERM does. Raise its fatal error, if it had one."""
        peer = self.running.pop(name)
        await peer.__aexit__()
        if peer.failed.done():  # as a process, it would have ended
            peer.failed.result()

    async def stop_and_wait(self, name: str) -> None:
        """Stop a gateway, and wait until the others have noticed."""
        await self.stop(name)
        await until(lambda: all(name not in self.gateway(other).peers.linked() for other in self.gateways), "its end")

    async def crash(self, name: str) -> None:
        """Stop a peer without a leadership transfer.

        The others elect a leader, at the latest when `elect` is called.
        """
        peer = self.running[name]
        await peer.replica.stop()
        peer.failed.set_result(None)
        await self.stop(name)

    async def elect(self, name: str | None = None) -> None:
        """Make this peer the leader, or any peer if `name` is None, without waiting for the long election timeouts.

        Another peer may have the longer log, or may have won since the old leader stopped. That peer then transfers
        leadership.
        """
        rafts = [peer.replica.raft for peer in self.running.values() if peer.replica._ticks._loop]
        clock = asyncio.get_running_loop().time
        retry_at = 0.0
        retry_delay_s = 0.25

        def leads() -> bool:
            nonlocal retry_at, retry_delay_s
            newest = max(raft.term for raft in rafts)
            leader = next((raft for raft in rafts if raft.is_leader and raft.term == newest), None)
            if leader and name in (None, leader.name):
                # Then no earlier attempt can depose it.
                return all(raft.leader == leader.name and not raft.elections._may_stand for raft in rafts)
            if clock() < retry_at:
                return False
            if leader is None:
                for raft in rafts:
                    raft.status._leader_heard_at = float("-inf")
                candidate = max(
                    rafts, key=lambda raft: (raft.journal.last_term, raft.journal.last_index, raft.name == name)
                )
                candidate.core.set_election_deadline(0)
            elif not leader.transfer_leadership(name):
                return False
            retry_at = clock() + retry_delay_s
            retry_delay_s = 1.5 * retry_delay_s
            return False

        await until(leads, f"{name or 'a peer'} to be elected")

    async def leader(self) -> str:
        """Wait until exactly one gateway acts as the leader, and return its name."""

        def leading() -> list[str]:
            return [name for name in self.gateways if self.gateway(name).roles.current.leads]

        await until(lambda: len(leading()) == 1, "a leader")
        return leading()[0]

    async def command(self, name: str, *arguments: str) -> Any:
        """Run `zonegw ARGUMENT... --json` for one peer, and return the decoded output.

        Raises RuntimeError or ConfigError if the command fails.
        """
        parsed = _parser().parse_args([*arguments, "--json", "--config", str(self.file(name))])
        printed = io.StringIO()
        with contextlib.redirect_stdout(printed):
            await asyncio.to_thread(parsed.run, parsed)
        return json.loads(printed.getvalue())

    def holders(self, data: bytes) -> list[str]:
        """Return the peers, running or not, that have a file with these data in their data store."""
        files = self.directory.glob("*/data/data/??/*")
        return sorted(file.relative_to(self.directory).parts[0] for file in files if _has(file, data))

    def wipe(self, name: str) -> None:
        """Delete a peer's data directory."""
        shutil.rmtree(self.directory / name / "data")


def _has(file: Path, data: bytes) -> bool:
    try:
        return file.read_bytes() == data
    except FileNotFoundError:
        return False


@contextlib.asynccontextmanager
async def group(directory: Path, names: str = "abc", *, rules: str = "", **options: Any) -> AsyncIterator[Group]:
    """Run a group with one peer for each character of `names`. The first peer bootstraps the group and leads it."""
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(WAIT_S)) as http:
        zone = Group(directory, http, rules, options)
        try:
            for name in names:
                await (zone.add(name) if zone.running else zone.bootstrap(name))
            yield zone
        finally:
            for name in reversed(list(zone.running)):
                await zone.stop(name)
