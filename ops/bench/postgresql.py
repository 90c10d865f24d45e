"""PostgreSQL under load: a primary and two synchronous standbys, with mutual TLS on all links.

A commit waits for the primary's disk and that of one standby, as a write of three voters does. Nothing here replaces a
failed primary. Clients run prepared statements, in the messages of PostgreSQL's protocol 3.0.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import pwd
import re
import ssl
import struct
import tempfile
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from chaos.cluster.ports import HOST, Reservation
from chaos.cluster.processes import Process, until
from ops.bench import etcd, load, programs
from ops.bench.load import BATCH, STORED, Missing, Numbers, System, new_uuid
from ops.measure.connections import Connection, WrongResponse, expect

NAME = "PostgreSQL"
_USER = "bench"
_STANDBYS = ("b", "c")
_SETTINGS = """
ssl = on
ssl_ca_file = '{tls.ca}'
ssl_cert_file = '{tls.cert}'
ssl_key_file = '{tls.key}'
synchronous_standby_names = 'ANY 1 (*)'
"""
_ACCESS = "".join(
    f"hostssl {database} all {HOST}/32 trust clientcert=verify-ca\n" for database in ("all", "replication")
)
# With its two keys, an image has eight indexes.
_SCHEMA = b"""
CREATE SEQUENCE ids;
CREATE TABLE keyed_ids (key uuid PRIMARY KEY, id bigint DEFAULT nextval('ids'));
CREATE TABLE images (
    number bigint PRIMARY KEY DEFAULT nextval('ids'), uuid uuid UNIQUE, name text, owner text, disk_format text,
    container_format text, status text DEFAULT 'queued', visibility text DEFAULT 'shared', size bigint,
    created_at timestamptz DEFAULT now(), updated_at timestamptz DEFAULT now(), properties jsonb
);
""" + b"".join(
    b"CREATE INDEX ON images (%s, number);" % column
    for column in (b"owner", b"name", b"status", b"visibility", b"created_at", b"updated_at")
)
_INSERT = b"""INSERT INTO images (uuid, name, owner, disk_format, container_format, properties)
    SELECT uuid, 'bench image', 'bench', 'qcow2', 'bare', '{"os_type": "linux"}'"""
_STATEMENTS = b"""
PREPARE create_one (uuid) AS %s FROM (SELECT $1) AS new (uuid) RETURNING *;
PREPARE create_many (uuid[]) AS %s FROM unnest($1) AS uuid RETURNING number;
PREPARE next_id AS SELECT nextval('ids');
PREPARE keyed_id (uuid) AS INSERT INTO keyed_ids (key) VALUES ($1) RETURNING id;
PREPARE read_one (uuid) AS SELECT * FROM images WHERE uuid = $1;
""" % (_INSERT, _INSERT)
_HEAD = struct.Struct(">cI")
_TLS_REQUEST = struct.pack(">II", 8, 80877103)
_STARTUP = struct.pack(">HH", 3, 0) + b"user\0%s\0database\0postgres\0\0" % _USER.encode()
# In a row, the number of columns and the length of the first one come before that column's text.
_FIRST_COLUMN = struct.Struct(">HI")


class Session(Connection):
    """A connection to PostgreSQL. A result has one line for each row, with the text of its first column."""

    def __init__(self) -> None:
        super().__init__()
        self._rows: list[bytes] = []
        self._error: WrongResponse | None = None
        self._awaits_tls = False

    async def log_in(self, context: ssl.SSLContext) -> None:
        self._awaits_tls = True
        consent = await self._send(_TLS_REQUEST)
        expect(consent == b"S", "consent to TLS", consent)
        self._awaits_tls = False
        secured = await self._loop.start_tls(self._transport, self, context, server_hostname=HOST)
        assert secured is not None
        self._transport = secured
        await self._send((4 + len(_STARTUP)).to_bytes(4) + _STARTUP)

    def query(self, statements: bytes) -> asyncio.Future[bytes]:
        return self._send(_HEAD.pack(b"Q", 5 + len(statements)) + statements + b"\0")

    def _send(self, message: bytes) -> asyncio.Future[bytes]:
        response = self._begin()
        self._rows = []
        self._error = None
        self._transport.write(message)
        return response

    def data_received(self, data: bytes) -> None:
        if self._awaits_tls:
            self._end(data)
            return
        data = self._buffer + data
        start = 0
        while len(data) - start >= _HEAD.size:
            kind, length = _HEAD.unpack_from(data, start)
            end = start + 1 + length
            if end > len(data):
                break
            self._handle(kind, data[start + _HEAD.size : end])
            start = end
        self._buffer = data[start:]

    def _handle(self, kind: bytes, payload: bytes) -> None:
        if kind == b"D":
            _, length = _FIRST_COLUMN.unpack_from(payload)
            self._rows.append(payload[_FIRST_COLUMN.size : _FIRST_COLUMN.size + length])
        elif kind == b"E":
            self._error = WrongResponse(payload.replace(b"\0", b" ").decode(errors="replace"))
        elif kind == b"Z":  # ready for the next query
            self._end(self._error or b"\n".join(self._rows))


class _Requests:
    def __init__(self, port: int, context: ssl.SSLContext) -> None:
        self._port = port
        self._context = context
        self._numbers = Numbers()
        self._stored: dict[bytes, bytes] = {}
        self._to_read: Iterator[bytes] = iter(())

    async def _log_in(self) -> Session:
        _, session = await asyncio.get_running_loop().create_connection(Session, HOST, self._port)
        await session.log_in(self._context)
        return session

    async def connect(self, count: int) -> list[Session]:
        self._numbers.clear()
        sessions = [await self._log_in() for _ in range(count)]
        for session in sessions:
            await session.query(_STATEMENTS)
        return sessions

    async def prepare(self) -> None:
        """Wait for both standbys, and create the tables and the images that reads use."""
        with contextlib.closing(await self._log_in()) as session:

            async def has_standbys() -> bool:
                found = await session.query(b"SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'")
                return int(found) == len(_STANDBYS)

            await until(has_standbys, programs.START_MAX_S)
            await session.query(_SCHEMA + _STATEMENTS)
            for uuid in (new_uuid() for _ in range(STORED)):
                self._stored[uuid] = await session.query(b"EXECUTE create_one ('%s')" % uuid)
        self._to_read = itertools.cycle(self._stored)

    async def create(self, session: Session) -> None:
        self._numbers.add(int(await session.query(b"EXECUTE create_one ('%s')" % new_uuid())))

    async def create_batch(self, session: Session) -> None:
        response = await session.query(b"EXECUTE create_many ('{%s}')" % b",".join(new_uuid() for _ in range(BATCH)))
        numbers = response.split()
        expect(len(numbers) == BATCH, "a number for each image", response)
        for number in numbers:
            self._numbers.add(int(number))

    async def allocate(self, session: Session) -> None:
        self._numbers.add(int(await session.query(b"EXECUTE next_id")))

    async def allocate_with_key(self, session: Session) -> None:
        self._numbers.add(int(await session.query(b"EXECUTE keyed_id ('%s')" % new_uuid())))

    async def read(self, session: Session) -> None:
        uuid = next(self._to_read)
        response = await session.query(b"EXECUTE read_one ('%s')" % uuid)
        expect(response == self._stored[uuid], "the image", response)


def install() -> Path:
    """Return the directory of PostgreSQL's programs: the system's, or else conda-forge's. Raises Missing."""
    # Debian keeps the server's programs out of PATH.
    debian = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    return programs.find("initdb", "postgresql", debian).parent


@dataclass(frozen=True)
class Servers:
    """Runs the programs in `directory`, with all files below `base`. `as_user` is what comes before each command."""

    directory: Path
    base: Path
    as_user: Sequence[str]

    async def run(self, program: str, *arguments: str | Path) -> str:
        """Run one of PostgreSQL's programs to its end, and return its output. Raises Missing."""
        return await asyncio.to_thread(programs.run, [*self.as_user, self.directory / program, *arguments])

    async def version(self) -> str:
        return re.findall(r"\d[\d.]*", await self.run("postgres", "--version"))[0]

    def take_files(self) -> None:
        """Give the servers' user all files below `base`."""
        if self.as_user:
            user = pwd.getpwnam("nobody")
            for path in (self.base, *self.base.rglob("*")):
                os.chown(path, user.pw_uid, user.pw_gid)

    @contextlib.asynccontextmanager
    async def serving(self, name: str, port: Reservation) -> AsyncIterator[Process]:
        """Run a server whose data are in the directory `name`. Raises Missing."""
        address = ["-h", HOST, "-p", str(port.port)]
        command = [*self.as_user, f"{self.directory}/postgres", "-D", name, *address, "-k", str(self.base)]
        process = Process(f"postgres-{name}", command, log=self.base / f"{name}.log", cwd=self.base)

        async def accepts() -> bool:
            with contextlib.suppress(Missing):
                return bool(await self.run("pg_isready", *address))
            return False

        async with programs.serving([process], accepts):
            yield process


@contextlib.asynccontextmanager
async def initialised(name: str, user: str) -> AsyncIterator[Servers]:
    """Create the data of a server in a temporary directory `name`, with the superuser `user`. Raises Missing."""
    directory = await asyncio.to_thread(install)
    as_user = []
    if os.geteuid() == 0:  # PostgreSQL refuses to run as root
        nobody = pwd.getpwnam("nobody")
        as_user = ["setpriv", f"--reuid={nobody.pw_uid}", f"--regid={nobody.pw_gid}", "--clear-groups"]
    with tempfile.TemporaryDirectory(prefix="bench-") as base:
        servers = Servers(directory, Path(base), as_user)
        servers.take_files()
        await servers.run("initdb", "-U", user, "-A", "trust", servers.base / name)
        yield servers


@contextlib.asynccontextmanager
async def running() -> AsyncIterator[System[Session]]:
    """Run a new primary and its standbys, and store the images that reads use. Raises Missing."""
    async with initialised("a", _USER) as servers, contextlib.AsyncExitStack() as stack:
        ports = {name: Reservation() for name in ("a", *_STANDBYS)}
        for port in ports.values():
            stack.callback(port.release)
        tls = etcd.issue_certificate(servers.base, [HOST])
        with (servers.base / "a" / "postgresql.conf").open("a", encoding="utf-8") as file:
            file.write(_SETTINGS.format(tls=tls))
        (servers.base / "a" / "pg_hba.conf").write_text(_ACCESS, encoding="utf-8")
        servers.take_files()
        processes = [await stack.enter_async_context(servers.serving("a", ports["a"]))]
        primary = (
            f"host={HOST} port={ports['a'].port} user={_USER} "
            f"sslmode=verify-ca sslrootcert={tls.ca} sslcert={tls.cert} sslkey={tls.key}"
        )
        for name in _STANDBYS:
            options = "--write-recovery-conf", "--checkpoint=fast", f"--dbname={primary}"
            await servers.run("pg_basebackup", *options, f"--pgdata={servers.base / name}")
            processes.append(await stack.enter_async_context(servers.serving(name, ports[name])))
        context = ssl.create_default_context(cafile=tls.ca)
        context.load_cert_chain(tls.cert, tls.key)
        requests = _Requests(ports["a"].port, context)
        await requests.prepare()
        works = {
            load.CREATE: requests.create, load.CREATE_BATCH: requests.create_batch, load.ID: requests.allocate,
            load.KEYED_ID: requests.allocate_with_key, load.READ: requests.read,
            load.SHARED_IDS: requests.allocate, load.SHARED_CREATES: requests.create,
        }  # fmt: skip
        yield System(NAME, await servers.version(), processes, requests.connect, works)
