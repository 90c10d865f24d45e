"""What a gateway logs when a restored registry does not know an image with data here."""

from tests.harness.gateway import running
from zonegw.database import schema
from zonegw.database.catalogue import key_of

LOST = "00000000-0000-4000-8000-000000000001"


async def test_only_an_image_that_is_not_being_sent_again_gets_a_warning(tmp_path, caplog):
    async with running(tmp_path) as zone:
        gateway, created = zone.gateway, await zone.create_active(b"data")
        with gateway.store.transaction() as txn:
            pending = gateway.db.catalogue.get(txn, created["id"])
            for image in (pending, pending | {"uuid": LOST}):
                gateway.blobs.unseen.image_missing(txn, image)
                gateway.blobs.unseen._apply_status(txn, txn.row(schema.UNSEEN, key_of(image["uuid"])), "unknown", image)
    assert [f"does not know image {uuid}" in caplog.text for uuid in (created["id"], LOST)] == [False, True]
