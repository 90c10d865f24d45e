"""`zonegw peer remove` needs a confirmation to remove the gateway with the only complete copy of any data."""

import pytest

from raftreg.service.command_line.confirmation import NotConfirmed
from tests.harness.gateway import FORMATS, OCTETS
from tests.harness.group import group
from zonegw.blobs.ledger import deletion_status, owners, received_uploads
from zonegw.database.catalogue import Catalogue
from zonegw.database.write_queue import Session, WriteQueue

pytestmark = pytest.mark.slow

DATA = b"the only complete copy"
ABSENT = "00000000-0000-4000-8000-000000000001"


async def store_data(zone, state):
    """Store DATA in the group, in this state of the ledger."""
    if state == "staged":
        image = await zone["a"].create(**FORMATS)
        assert await zone["a"].status("PUT", f"{image['self']}/stage", data=DATA, headers=OCTETS) == 204
        return
    image = await zone["a"].create_active(DATA)
    if state == "trash":
        assert await zone["a"].status("DELETE", image["self"]) == 204
    elif state != "live":
        await give_to_absent_image(zone.gateway("a").roles.current.store, image["id"], state)


async def give_to_absent_image(store, uuid, state):
    """Transfer an image's data to an image that is not in the catalogue, and has only a record of this `state`."""
    with store.transaction() as txn:
        image = Catalogue().get(txn, uuid) | {"uuid": ABSENT}
        (location,) = image["locations"]
        owners.record(txn, ABSENT, [location])
        if state == "unseen":
            deletion_status.note_unseen(txn, {"image": image, "since_us": 1, "fate": None})
        elif state == "remote upload":
            arrival = {"uuid": ABSENT, "from": "ams", "store": location["store"], "since_us": 1}
            received_uploads.hold(txn, location["key"], arrival, len(DATA))
        else:
            queue = WriteQueue(store.limits)
            command = {"op": "update_image", "image": {"uuid": ABSENT}, "add_locations": [location]}
            write = queue.get(txn, queue.append(txn, ABSENT, command))
            queue.retract(txn, queue.session(txn) or Session("s", 1), write, {"code": "invalid", "message": ""})
    await store.durable()


@pytest.mark.parametrize("state", ["live", "staged", "trash", "unseen", "parked", "remote upload"])
async def test_a_gateway_is_not_removed_while_the_other_copy_is_missing_or_truncated(tmp_path, state, capsys):
    async with group(tmp_path, "abW", more="[deletion]\ndelay_h = 1") as zone:
        await store_data(zone, state)
        await zone.stop_and_wait("b")
        (file,) = tmp_path.glob("a/data/data/??/*")
        file.unlink()
        with pytest.raises(NotConfirmed):
            await zone.command("a", "peer", "remove", "b")
        assert "b may have image data" in capsys.readouterr().err
        file.write_bytes(DATA[:-1])
        with pytest.raises(NotConfirmed):
            await zone.command("a", "peer", "remove", "b")
        assert "b may have image data" in capsys.readouterr().err
        file.write_bytes(DATA)
        await zone.command("a", "peer", "remove", "b")
