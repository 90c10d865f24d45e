"""What the cluster of the suite tells the checker."""

import shutil
from hashlib import sha512
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from chaos.checker.parked import parked_write
from chaos.cluster.processes import ProcessError
from chaos.cluster.under_test import ClusterUnderTest, Shape
from tests.harness.gateway import FORMATS, running, settings
from zonegw.cli.queue import ROWS_DEFAULT
from zonegw.database.local_store import LocalStore
from zonegw.database.write_queue import PARKED_BEHIND, WriteQueue


def park(cluster: ClusterUnderTest, images: list[str]) -> None:
    """Park a write of each image in the store of ams-1."""
    chosen = settings(cluster.wiring.gateway_dir("ams-1"), zone="ams")
    store, queue = LocalStore(chosen.data_dir / "store", chosen.limits), WriteQueue(chosen.limits)
    with store.transaction() as txn:
        for image in images:
            command: Any = {"op": "delete_image", "image": {"uuid": image}}
            queue.park_new(txn, image, command, behind=1)
    store.close()


@pytest.mark.slow
def test_all_parked_images_are_known_however_many(tmp_path: Path) -> None:
    """An hour of conflicts parks more writes than `zonegw parked list` shows on one page."""
    cluster = ClusterUnderTest(tmp_path, Shape(zones=("ams",)))
    images = [str(UUID(int=number)) for number in range(1, ROWS_DEFAULT + 2)]
    park(cluster, images)
    assert [write["uuid"] for write in cluster.parked()] == images


async def test_the_checker_finds_the_digest_of_an_upload_in_its_write(tmp_path: Path) -> None:
    async with running(tmp_path) as zone:
        await zone.create_active(b"bytes", **FORMATS)
        writes = zone.gateway.db.queue.pending(zone.gateway.store.read())
        parked = [parked_write({"write": write.row(), "reason": PARKED_BEHIND}) for write in writes]
    assert [digest for write in parked for digest in write["data"]] == [sha512(b"bytes").hexdigest()]


@pytest.mark.slow
def test_writes_stay_known_as_parked_when_a_fault_puts_an_older_store_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = ClusterUnderTest(tmp_path, Shape(zones=("ams",)))
    store = settings(cluster.wiring.gateway_dir("ams-1"), zone="ams").data_dir / "store"
    monkeypatch.setattr(cluster, "store_of", lambda _name: store)  # the cluster has no processes yet
    earlier, later = str(UUID(int=1)), str(UUID(int=2))
    park(cluster, [earlier])
    shutil.copytree(store, tmp_path / "older")
    park(cluster, [later])
    cluster.replace_store("ams-1", tmp_path / "older")
    assert [write["uuid"] for write in cluster.parked()] == [earlier, later]


def test_a_rejoin_is_repeated_while_the_other_peers_are_too_busy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = ClusterUnderTest(tmp_path)
    answers: list[ProcessError | str] = [ProcessError("no other peer answers"), "a has an empty store"]

    def raftreg(*_arguments: object) -> str:
        answer = answers.pop(0)
        if isinstance(answer, ProcessError):
            raise answer
        return answer

    monkeypatch.setattr(cluster, "raftreg", raftreg)
    cluster.rejoin("a")
    assert not answers
