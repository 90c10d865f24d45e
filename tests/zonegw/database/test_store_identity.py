"""A reboot may give a disk another device number. That makes no copy, and hides none."""

import pytest

from zonegw.database import schema, store_identity

BEFORE = {"machine": "m", "device": 1, "inode": 12, "born": 1000}


@pytest.mark.parametrize(
    ("before", "changes", "file_systems", "is_same"),
    [
        pytest.param({}, {}, (7, 7), True, id="ext4"),
        pytest.param({}, {}, (None, None), True, id="XFS"),
        pytest.param({}, {}, (None, 7), True, id="recorded without its file system"),
        pytest.param({"born": None}, {}, (7, 7), True, id="no birth times"),
        pytest.param({"born": None}, {}, (None, None), False, id="only the inode is known"),
        pytest.param({}, {}, (7, 8), False, id="snapshot of Btrfs"),
        pytest.param({}, {"born": 2000}, (None, None), False, id="copy with the same inode"),
        pytest.param({}, {"inode": 13}, (7, 7), False, id="copy"),
        pytest.param({}, {"machine": "n"}, (7, 7), False, id="cloned machine"),
    ],
)
def test_with_another_device_number(store, monkeypatch, before, changes, file_systems, is_same):
    def start(identity, file_system):
        monkeypatch.setattr(store_identity, "current", lambda _: identity)
        monkeypatch.setattr(store_identity, "file_system_id", lambda _: file_system)
        with store.transaction() as txn:
            return not store.was_copied(txn)

    assert start(BEFORE | before, file_systems[0])
    after = BEFORE | before | changes | {"device": 2}
    assert start(after, file_systems[1]) == is_same
    assert store.read().row(schema.IDENTITY) == after
