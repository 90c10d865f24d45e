"""Adoption: a migration that records in the table `owners` which image owns the data stored by release 32406e3.

That release, the first 0.1.0, had no such table, and a group's repair finds an image's data by their owner row. One
pass over the tables that refer to data adds the missing rows, in steps. Each step commits with the position of the
next, so the pass resumes after a crash or a change of leader. The pass changes no existing row: data without a row
normally already count as owned by the image that refers to them (`owners.owns`).
"""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any

from raftreg.service.workers import Worker
from zonegw.database import schema
from zonegw.database.catalogue import Catalogue, key_of
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Store, Txn, unpack, uuid_text
from zonegw.database.table import AnyTable
from zonegw.records import KEY_MAX_BYTES, OwnerRow

# The first image that refers to data owns them. So the catalogue is read twice, first for this zone's own images only.
_TABLES: tuple[AnyTable, ...] = (
    schema.CATALOGUE,
    schema.OVERLAY,
    schema.GRAVES,
    schema.UNSEEN,
    schema.CATALOGUE,
    schema.PARKED,
    schema.DEPOSITS,
)
_END = bytes((len(_TABLES),))
# Rows per step; a step takes some milliseconds.
STEP_ROWS = 256


def is_complete(txn: Txn) -> bool:
    """Return whether the migration that adds the missing rows to the table `owners` has finished."""
    return txn.get(schema.ADOPTION) == _END


async def wait_until_complete(store: Store) -> None:
    """Wait until the last step of the migration is committed."""
    while not is_complete(store.committed()):  # noqa: ASYNC110 - another gateway may take the steps
        await asyncio.sleep(0.1)


def worker(store: Store, catalogue: Catalogue, zone: str) -> Worker:
    """Return the worker that runs the remaining steps of the migration."""

    async def migrate() -> None:
        while not is_complete(store.read()):
            with store.transaction() as txn:
                step(txn, catalogue, zone)
            await store.pause()

    return Worker(migrate)


def step(txn: Txn, catalogue: Catalogue, zone: str) -> None:
    """Add the missing owner rows for the data that the next STEP_ROWS rows refer to, and save the progress."""
    if is_complete(txn):
        return
    position = txn.get(schema.ADOPTION) or b"\x00"
    # The row has the lowest key that is left: the last key that was read, and a zero byte.
    table_index, after = (position[0], position[1:-1]) if position < _END else (0, b"")
    rows_left = STEP_ROWS
    while rows_left and table_index < len(_TABLES):
        rows, _ = txn.page(_TABLES[table_index], after, rows_left)
        for key, packed in rows:
            with skip_bad_record(f"a row of {_TABLES[table_index]}"):
                _adopt_row(txn, catalogue, zone, table_index, key, packed)
        rows_left -= len(rows)
        if rows_left:  # this table is done
            table_index += 1
            after = b""
        else:
            after = rows[-1][0]
    txn.put(schema.ADOPTION, b"", bytes((table_index,)) + (after + b"\x00" if after else b""))


def _adopt_row(txn: Txn, catalogue: Catalogue, zone: str, table_index: int, key: Any, packed: bytes) -> None:
    match _TABLES[table_index]:
        case schema.CATALOGUE | schema.OVERLAY:
            unpack(packed)  # skips a row that can't be decoded, without reporting it as shared rows are
            # The registry's version counts too, since it may refuse a pending delete.
            for image in (catalogue.get(txn, uuid_text(key)), catalogue.registered(txn, uuid_text(key))):
                if image is not None and (table_index or image["home_zone"] == zone):
                    _adopt(txn, zone, image["uuid"], image["locations"])
        case schema.GRAVES:
            trashed = txn.decode(schema.GRAVES, key, packed)
            _adopt(txn, zone, trashed["image"]["uuid"], trashed["locations"])
        case schema.UNSEEN:
            unseen = txn.decode(schema.UNSEEN, key, packed)["image"]
            _adopt(txn, zone, unseen["uuid"], unseen["locations"])
        case schema.PARKED:
            write = txn.decode(schema.PARKED, key, packed)["write"]
            if write["command"]["op"] == "update_image":
                _adopt(txn, zone, write["uuid"], write["command"].get("add_locations", ()))
        case schema.DEPOSITS:
            upload = txn.decode(schema.DEPOSITS, key, packed)
            _adopt(txn, zone, upload["uuid"], [{"zone": zone, "key": key.decode(), "sha512": None}])


def _adopt(txn: Txn, zone: str, uuid: str, locations: Iterable[Mapping[str, Any]]) -> None:
    for location in locations:
        key = location["key"].encode()
        is_here = location["zone"] == zone and 0 < len(key) <= KEY_MAX_BYTES
        if is_here and all(txn.get(table, key) is None for table in (schema.OWNERS, schema.GARBAGE, schema.UPLOADS)):
            txn.put_row(schema.OWNERS, key, OwnerRow(uuid=uuid, sha512=location["sha512"]))


def restart(txn: Txn) -> None:
    """Restart the migration, because release 32406e3 may have written to the database since the last pass.

    Call this if the table `undeleted` exists. The owners recorded there are copied to `owners`. Its rows stay while
    their images exist, because that release needs them after a downgrade.
    """
    txn.delete(schema.ADOPTION)
    for key, packed in list(txn.scan(schema.UNDELETED)):
        with skip_bad_record(f"a row of {schema.UNDELETED}"):
            new_owner = txn.decode(schema.UNDELETED, key, packed)["uuid"]
            owner_row = txn.row(schema.OWNERS, key)
            former_owners = [*owner_row.get("before", ()), owner_row["uuid"]] if owner_row else []
            if all(
                txn.get(table, key_of(new_owner)) is None
                for table in (schema.CATALOGUE, schema.OVERLAY, schema.GRAVES, schema.UNSEEN)
            ):
                txn.delete(schema.UNDELETED, key)
            elif new_owner not in former_owners and txn.get(schema.GARBAGE, key) is None:
                txn.put_row(
                    schema.OWNERS,
                    key,
                    OwnerRow(uuid=new_owner, sha512=owner_row["sha512"] if owner_row else None, before=former_owners),
                )
