"""The migration that records in the table `owners` which image owns the data stored by release 32406e3.

That release, the first 0.1.0, had no such table, and a group's repair finds an image's data by their owner row. One
pass over the tables that refer to data adds the missing rows, in steps. Each step commits with the position of the
next, so the pass resumes after a crash or a change of leader. The pass changes no existing row: data without a row
normally already count as owned by the image that refers to them (`owners.owns`).
"""

from collections.abc import Iterable, Mapping
from typing import Any

from zonegw.database import schema
from zonegw.database.catalogue import Catalogue
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Txn, unpack, uuid_text
from zonegw.database.subsystem import Database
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


def step(txn: Txn, db: Database) -> bool:
    """Add the missing owner rows for the data that the next STEP_ROWS rows refer to. Return whether all rows are read.

    The progress stays in `schema.ADOPTION` after the last step, or release 0.6.0 would repeat the pass.
    """
    if txn.get(schema.ADOPTION) == _END:
        return True
    position = txn.get(schema.ADOPTION) or b"\x00"
    # The row has the lowest key that is left: the last key that was read, and a zero byte.
    table_index, after = (position[0], position[1:-1]) if position < _END else (0, b"")
    rows_left = STEP_ROWS
    while rows_left and table_index < len(_TABLES):
        rows, _ = txn.page(_TABLES[table_index], after, rows_left)
        for key, packed in rows:
            with skip_bad_record(f"a row of {_TABLES[table_index]}"):
                _adopt_row(txn, db.catalogue, db.config.zone, table_index, key, packed)
        rows_left -= len(rows)
        if rows_left:  # this table is done
            table_index += 1
            after = b""
        else:
            after = rows[-1][0]
    txn.put(schema.ADOPTION, b"", bytes((table_index,)) + (after + b"\x00" if after else b""))
    return table_index == len(_TABLES)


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
