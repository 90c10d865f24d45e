"""Three voters of the registry or of etcd, with default timing and mutual TLS. They know each other by DNS names."""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
import ssl
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Generic, TypeVar

from chaos import config
from chaos.cluster.processes import Process, ProcessError, python_command, run_module
from ops.bench import etcd, programs, registry
from ops.bench.faults.network import Machine
from ops.bench.load import new_uuid
from ops.measure.connections import Connection, Grpc, Http, WrongResponse, connect, http_request
from raftreg.config import TlsFiles
from raftreg.credentials import certificates
from raftreg.model import access
from raftreg.offline import init
from raftreg.protocol import wire

C = TypeVar("C", bound=Connection)

# The last one is for releases of etcd that serve HTTP apart from gRPC.
_PORTS = {"peer": 9590, "client": 9591, "http": 9592}
# Even after compression, a write needs a packet of full size.
_RANDOM_BYTES = 2000


@dataclass(frozen=True)
class Voter:
    """One server, which keeps all its data in `directory`."""

    machine: Machine
    directory: Path
    process: Process


class Cluster(ABC, Generic[C]):
    """The files and processes of one system in `base`, with a voter on each machine. The caller starts them."""

    name: ClassVar[str]
    voters: list[Voter]
    _protocol: type[C]
    _context: ssl.SSLContext

    @abstractmethod
    def __init__(self, base: Path, machines: Mapping[str, Machine]) -> None: ...

    @abstractmethod
    async def write(self, connection: C) -> None:
        """Store a new record. Raises WrongResponse or OSError unless it is acknowledged."""

    @abstractmethod
    async def _is_leader(self, connection: C) -> bool: ...

    async def connect(self, voter: Voter) -> C:
        (connection,) = await connect(self._protocol, f"{voter.machine.address}:{_PORTS['client']}", self._context, 1)
        return connection

    def start(self, voter: Voter) -> None:
        """Start a voter for the first time, after its directory has been moved to its disk."""
        voter.process.start()

    async def wait_ready(self) -> None:
        """Wait until every voter has acknowledged a write. Raises ProcessError."""
        deadline = time.monotonic() + programs.START_MAX_S
        for voter in self.voters:
            while (error := await self._try_write(voter)) is not None:
                if time.monotonic() > deadline or not voter.process.running:
                    raise ProcessError(f"{self.name} takes no writes: {error!r}. {voter.process.ending()}")
                await asyncio.sleep(config.POLL_S)

    async def _try_write(self, voter: Voter) -> Exception | None:
        try:
            async with asyncio.timeout(config.REQUEST_MAX_S):
                with contextlib.closing(await self.connect(voter)) as connection:
                    await self.write(connection)
        except (OSError, WrongResponse) as error:
            return error
        return None

    async def leader(self) -> Voter | None:
        for voter in self.voters:
            with contextlib.closing(await self.connect(voter)) as connection:
                if await self._is_leader(connection):
                    return voter
        return None


class Registry(Cluster[Http]):
    name = registry.NAME
    _protocol = Http

    def __init__(self, base: Path, machines: Mapping[str, Machine]) -> None:
        peers = [
            f"--peer={name}={machine.host_name}:{_PORTS['peer']},{machine.host_name}:{_PORTS['client']}"
            for name, machine in machines.items()
        ]
        run_module("raftreg.cli.main", "init", base, "--offline", *peers, timeout_s=programs.START_MAX_S)
        # Followers forward the writes of a client, as those of etcd do. They would redirect an operator.
        init.add_certificates(base, {}, ["bench"], access=access.FULL)
        tls = base / "clients" / "bench" / "tls"
        self._context = certificates.api_client_context(TlsFiles(tls / "ca.pem", tls / "cert.pem", tls / "key.pem"))
        self.voters = []
        for name, machine in machines.items():
            command = python_command("raftreg.cli.main", "serve", base / name)
            process = Process(name, command, log=base / f"{name}.log", launcher=machine.launcher)
            self.voters.append(Voter(machine, base / name, process))

    def start(self, voter: Voter) -> None:
        # A voter doesn't start by itself from a copy of what `init` wrote.
        run_module("raftreg.cli.main", "bootstrap", voter.directory, timeout_s=programs.START_MAX_S)
        super().start(voter)

    async def write(self, connection: Http) -> None:
        image = registry.IMAGE | {"uuid": new_uuid().decode(), "properties": {"text": secrets.token_hex(_RANDOM_BYTES)}}
        headers = {"Content-Type": "application/json"}
        await connection.request(http_request("POST", f"{wire.PREFIX}/images", headers, json.dumps(image).encode()))

    async def _is_leader(self, connection: Http) -> bool:
        status = await connection.request(http_request("GET", f"{wire.PREFIX}/status", {"Accept": "application/json"}))
        return bool(json.loads(status)["role"] == "leader")


class Etcd(Cluster[Grpc]):
    name = etcd.NAME
    _protocol = Grpc

    def __init__(self, base: Path, machines: Mapping[str, Machine]) -> None:
        urls: dict[tuple[str, str], str] = {}
        for name, machine in machines.items():
            (base / name).mkdir(mode=0o700, parents=True)
            urls |= {(name, use): f"https://{machine.address}:{port}" for use, port in _PORTS.items()}
            urls[name, "advertised"] = f"https://{machine.host_name}:{_PORTS['peer']}"
        hosts = [host for machine in machines.values() for host in (machine.address, machine.host_name)]
        tls = etcd.issue_certificate(base, hosts)
        self._context = etcd.client_context(tls)
        self.voters = []
        for name, command in etcd.commands(etcd.install(), base, urls, tls).items():
            process = Process(f"etcd-{name}", command, log=base / f"{name}.log", launcher=machines[name].launcher)
            self.voters.append(Voter(machines[name], base / name, process))

    async def write(self, connection: Grpc) -> None:
        value = secrets.token_hex(_RANDOM_BYTES).encode()
        await connection.call(etcd.PUT, etcd.field(1, new_uuid()) + etcd.field(2, value))

    async def _is_leader(self, connection: Grpc) -> bool:
        return await etcd.is_leader(connection)
