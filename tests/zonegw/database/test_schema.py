"""The schema: tables don't overlap, transactions keep to a table's rows, and mypy checks each use."""

import re
import subprocess
import sys
from itertools import permutations
from pathlib import Path

import pytest

from tests.formats import make
from zonegw.database import local_store, schema
from zonegw.database.store import DamagedRow, pages, u64
from zonegw.database.table import MetaRow, MetaTable

ROOT = Path(__file__).resolve().parents[3]
IN_META = [table for table in schema.ALL if table.name == schema.META.name]


def covers(table, stored_key):
    return table.prefix <= stored_key < table.end


def overlaps(tables):
    return {(outer, inner) for outer, inner in permutations(tables, 2) if covers(outer, inner.prefix)}


def test_no_two_prefixes_overlap():
    # Releases have stored this pair. The addresses would be the ID of a store ".addresses", a name that is refused.
    assert overlaps(IN_META) == {(schema.STORE_IDS, schema.STORE_ADDRESSES)}


@pytest.mark.parametrize(
    "new", [MetaTable(b"withdrawal.x", ""), MetaTable(b"with", ""), MetaRow(b"withdrawal.x", ""), MetaRow(b"ids", "")]
)
def test_an_overlap_is_found(new):
    assert overlaps([*IN_META, new]) > overlaps(IN_META)


def test_the_stored_tables_keep_their_codes_in_a_groups_log():
    released = (
        "meta catalogue numbers overlay listing queue retained parked uploads garbage cache far_garbage deposits "
        "staged imports deleted outside folded parked_images renumbered usage unseen confirmations graves graves_due "
        "owners tokens tokens_due quarantine metadefs garbage_copies"
    )
    names = [table.name for table in schema.STORED]
    assert " ".join(names).startswith(released)
    assert len(set(names)) == len(names)


@pytest.mark.parametrize(
    "archive", sorted(ROOT.glob("tests/formats/*/gateway.tar.xz")), ids=lambda path: path.parent.name
)
def test_each_row_of_meta_that_a_release_has_stored_is_declared(archive, tmp_path):
    make.unpack_store(archive, tmp_path / "store")
    with local_store.reading(tmp_path / "store") as txn:
        stored = {key for key, _ in txn.scan(schema.META)}
        declared = {table.prefix + key for table in IN_META for key, _ in txn.scan(table)}
    assert stored == declared


def test_a_table_in_meta_stores_its_prefix_and_shows_only_its_own_rows(store):
    with store.transaction() as txn:
        for key in (b"withdrawal", b"withdrawal/"):
            txn.put(schema.META, key, b"a neighbour")
        for key in (b"a", b"b", b"\xff"):
            txn.put_row(schema.WITHDRAWALS, key, True)
        assert txn.get(schema.META, b"withdrawal.a") == b"\xc3"
        assert [key for key, _ in txn.scan(schema.WITHDRAWALS)] == [b"a", b"b", b"\xff"]
        assert [key for key, _ in txn.scan(schema.WITHDRAWALS, reverse=True)] == [b"\xff", b"b", b"a"]
        assert [key for key, _ in txn.scan(schema.WITHDRAWALS, b"b", b"c")] == [b"b"]
        assert txn.delete(schema.WITHDRAWALS, b"a")
        assert txn.row(schema.WITHDRAWALS, b"a") is None


def test_a_corrupt_row_of_meta_is_named_with_its_prefix(store):
    with store.transaction() as txn:
        txn.put(schema.PREFETCHED, b"a", b"\xc1")
    with pytest.raises(DamagedRow, match=r"the row prefetched\.a of the table meta in this gateway's store is damaged"):
        store.read().row(schema.PREFETCHED, b"a")


@pytest.mark.parametrize("count", [0, 1, 3, 4, 6])
@pytest.mark.parametrize("table", [schema.NUMBERS, schema.MARKERS], ids=repr)
def test_pages_have_each_row_once(store, table, count):
    keys = [u64(number) for number in range(count)]
    with store.transaction() as txn:
        for key in keys:
            txn.put(table, key, b"")
    assert [[key for key, _ in rows] for rows in pages(store.read, table, 3)] == [
        keys[start : start + 3] for start in range(0, count, 3)
    ]
    found = []
    after = b""
    while after is not None:
        rows, after = store.read().page(table, after, 3)
        found += [key for key, _ in rows]
    assert found == keys


def test_rows_may_be_deleted_between_two_pages(store):
    with store.transaction() as txn:
        txn.put_keys(schema.LISTING, [b"a", b"a\x00", b"a\x00\x00", b"b"])
    for rows in pages(store.read, schema.LISTING, 1):
        with store.transaction() as txn:
            txn.delete(schema.LISTING, rows[0][0])
    assert store.read().count(schema.LISTING) == 0


# Exactly the lines with a comment are reported.
PLANTED = """
from zonegw.database import schema
from zonegw.database.store import Txn, pages, u64
from zonegw.records import OwnerRow


def use(txn: Txn, owner: OwnerRow) -> None:
    txn.put_row(schema.OWNERS, b"key", owner)
    txn.set_row(schema.FEED_PASS, 1)
    print(txn.required_row(schema.OWNERS, b"key")["uuid"], txn.row(schema.QUEUE, u64(1)), txn.row(schema.SESSION))
    print(txn.required_row(schema.OWNERS, b"key")["image"])  # no such field
    print(txn.required_row(schema.MANIFESTS, b"key").image)  # no such field
    print(txn.required_row(schema.OWNERS, b"key")["uuid"] + 1)  # the field's type
    txn.put_row(schema.OWNERS, b"key", {"uuid": "", "sha256": ""})  # a wrong field
    txn.put_row(schema.GARBAGE, b"key", owner)  # another table's row
    txn.set_row(schema.FEED_PASS, "1")  # the row's type
    txn.row(schema.CATALOGUE, u64(1))  # the key's type
    txn.row(schema.OWNERS)  # no key
    txn.count(schema.WITHDRAWALS)  # it would count all of meta
    txn.get("owners", b"key")  # a string
    txn.row("owners", b"key")  # a string
    txn.put("owners", b"key", b"")  # a string
    txn.put_row("owners", b"key", owner)  # a string
    txn.delete("owners", b"key")  # a string
    txn.scan("owners")  # a string
    txn.page("owners", b"", 1)  # a string
    txn.count("owners")  # a string
    pages(lambda: txn, "owners", 1)  # a string
"""


@pytest.mark.release
def test_mypy_rejects_a_wrong_field_a_wrong_key_and_a_table_that_is_named_by_a_string(tmp_path):
    planted = tmp_path / "planted.py"
    planted.write_text(PLANTED)
    command = [sys.executable, "-m", "mypy", "--strict", f"--cache-dir={tmp_path / 'cache'}", str(planted)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    reported = {(Path(file).name, int(line)) for file, line in re.findall(r"(?m)^(\S+):(\d+): error", done.stdout)}
    wanted = {(planted.name, number) for number, line in enumerate(PLANTED.splitlines(), 1) if "#" in line}
    assert reported == wanted, done.stdout + done.stderr
