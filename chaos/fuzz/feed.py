"""Fuzzes a gateway's changefeed consumer with mutated change records."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import msgpack

from chaos.fuzz.apply import Fuzzer
from chaos.fuzz.findings import Findings
from chaos.fuzz.values import Values
from chaos.simulation.state import Life, a_state
from raftreg.client.client import Client
from raftreg.state.encoding.tables import read_head
from zonegw.api.schema import present
from zonegw.config.gateway import Auth, Config
from zonegw.config.limits import Limits
from zonegw.database.catalogue import key_of
from zonegw.gateway.machine import Machine, open_store
from zonegw.gateway.role import Role
from zonegw.sync.uplink import Uplink

_ENDPOINT = "http://registry:1"
_LIMITS = Limits(store_map_size_bytes=1 << 28, store_soft_limit_bytes=1 << 27, quarantine_records_max=100)
_COMMANDS = 200
_NUMBERS_MAX = 65_536
_SHOWN_BYTES_MAX = 1500
_HANGS_S = 120.0


def check(chance: Random, count: int, findings: Findings) -> None:
    """Send `count` changefeed records to a gateway, about half of them mutated.

    The gateway must consume them all, and may quarantine only mutated records.
    """
    with TemporaryDirectory() as directory:
        asyncio.run(_check(Path(directory), chance, count, findings))


async def _check(directory: Path, chance: Random, count: int, findings: Findings) -> None:
    gateway = _Gateway(directory, Values(chance), count, findings)
    consumer = asyncio.create_task(gateway.role.sync.feed.run())
    sent = asyncio.create_task(gateway.sent.wait())
    try:
        await asyncio.wait({consumer, sent}, timeout=_HANGS_S + count, return_when=asyncio.FIRST_COMPLETED)
        if consumer.done():
            findings.report(
                "feed ended", f"feed: the consumer ended with {consumer.exception()!r} after {gateway.last}"
            )
        elif not sent.done():
            findings.report("feed hangs", f"feed: no progress after {gateway.last}")
    finally:
        for task in (consumer, sent):
            task.cancel()
        await asyncio.gather(consumer, sent, return_exceptions=True)
        await gateway.role.uplink.close()
        await gateway.role.machine.close()


class _FakeFeedClient(Client):
    """A fake registry client that serves the given changefeed and no metadata definitions."""

    def __init__(self, feed: Callable[[str], AsyncGenerator[Any, None]]) -> None:
        super().__init__([_ENDPOINT])
        self._feed = feed

    async def metadefs(self) -> dict[str, Any]:
        return {}

    async def changes(self, after: str, **_: Any) -> AsyncGenerator[Any, None]:
        async for message in self._feed(after):
            yield message


class _Gateway:
    """A gateway under test, with a fake changefeed that sends each record once the previous one was consumed."""

    def __init__(self, directory: Path, values: Values, count: int, findings: Findings) -> None:
        self._directory = directory
        self._values = values
        self._count = count
        self._findings = findings
        self.sent = asyncio.Event()
        self.last = ""
        config = Config(
            zone="fra",
            gateway="fra-1",
            data_dir=directory / "gateway",
            listen=("127.0.0.1", 0),
            endpoints=(_ENDPOINT,),
            auth=Auth(("none",)),
            limits=_LIMITS,
        )
        machine = Machine(config, open_store(config, sync=False))
        self.role = Role(config, Uplink(config, _FakeFeedClient(self._changes)), machine)
        with self.role.store.transaction() as txn:
            self.role.db.catalogue.advance(txn, (1, 0))

    async def _changes(self, after: str) -> AsyncGenerator[Any, None]:
        if self.last:
            self._findings.report(
                "feed again", f"feed: the gateway reconnected ({self.role.sync.feed.problem.text}) after {self.last}"
            )
        revision = int(after.partition(".")[2])
        records = self._records()
        while revision < self._count:
            revision += 1
            record = next(records)
            quarantined_before = self._quarantined_count()
            changed = self._values.chance.random() < 0.5
            if changed:
                record = self._mutate(record)
            cursor = {"type": "change", "cursor": f"1.{revision}", "revision": revision}
            message = msgpack.unpackb(msgpack.packb({"kind": "image", "changed": [], **record, **cursor}))
            self.last = repr(message)[:_SHOWN_BYTES_MAX]
            yield message
            self._render_image(message)
            if not changed and self._quarantined_count() > quarantined_before:
                self._findings.report("feed set aside", f"feed: a valid change was quarantined: {self.last}")
        self._findings.statuses["feed set aside"] += self._quarantined_count()
        self.sent.set()
        await asyncio.Event().wait()

    def _records(self) -> Iterator[dict[str, Any]]:
        """Yield valid change records, produced by applying random commands to a registry state."""
        for number in range(self._count):
            with a_state(self._directory, str(number)) as view:
                life = Life(view, validate=False)
                fuzzer = Fuzzer(self._values.chance)
                # No two images have the same UUID or number.
                fuzzer.next_uuid = number * _COMMANDS
                revision = 0
                life.do({"op": "allocate_ids", "count": 1 + number * _COMMANDS % _NUMBERS_MAX})
                for _ in range(_COMMANDS):
                    command = fuzzer.step()
                    if command["op"] in ("begin_epoch", "compact_changes"):
                        continue
                    if command["op"] == "retire_zone" and command.get("zone") == self.role.config.zone:
                        continue  # the gateway would leave the feed
                    (result,) = life.do(command)
                    fuzzer.learn(command, result, read_head(view).time_us)
                    for record in life.changes(revision):
                        revision = record["revision"]
                        record.pop("before", None)
                        yield record

    def _mutate(self, record: dict[str, Any]) -> dict[str, Any]:
        mutated = self._values.mutate_repeatedly(record)
        try:
            msgpack.packb(mutated)
        except (OverflowError, ValueError):
            return record
        return mutated if isinstance(mutated, dict) else {"image": mutated}

    def _quarantined_count(self) -> int:
        return self.role.db.quarantine.count(self.role.store.read())

    def _render_image(self, message: dict[str, Any]) -> None:
        """Render the message's image from the catalogue as the Images API would, which raises if it is malformed."""
        try:
            key_of(message.get("uuid"))
        except (AttributeError, TypeError, ValueError):
            return
        image = self.role.db.catalogue.get(self.role.store.read(), message["uuid"])
        if image is not None:
            present(image)
