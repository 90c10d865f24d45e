"""After an interruption, in which the zone may have missed an upload, its truncated retry makes no image active."""

import gzip
import random
import socket
import struct

import pytest

from tests.harness.gateway import FORMATS, OCTETS, running, seed_block, until
from tests.harness.group import group
from tests.harness.images_api.uploads import DATA, DISK, SIZE, send, stream
from tests.harness.uploads import HeldUpload
from zonegw.blobs.ledger import attempts
from zonegw.data import completeness
from zonegw.images import interruptions

pytestmark = pytest.mark.slow

GIB = 1 << 30
QCOW2 = (b"QFI\xfb" + struct.pack(">IQIIQ", 3, 0, 0, 16, GIB)).ljust(512, b"\0") + DATA
# The first sector of a FAT partition has the signature of an MBR, but no partitions.
FAT = bytes(510) + b"\x55\xaa" + DATA


async def assert_needs_proof(zone, image, verb="file"):
    """Assert that the remainder of a disk is refused however often it is sent, and that the whole disk is accepted."""
    for chunked in (True, True, False):
        status, text = await send(zone, image, DISK[1024:], chunked=chunked, verb=verb)
        assert (status, SIZE in text, "Create a new image" in text) == (409, True, True)
    assert (await zone.get(image["self"]))["status"] == "queued"
    assert (await send(zone, image, DISK, verb=verb, headers={SIZE: str(len(DISK))}))[0] == 204


async def test_after_a_restart_every_route_refuses_data_that_may_lack_their_beginning(tmp_path):
    seed_block(tmp_path, 1, 10)
    async with running(tmp_path) as zone:
        by_number, uploaded, staged, with_length, emptied = [await zone.create(**FORMATS) for _ in range(5)]
    async with running(tmp_path) as zone:
        await assert_needs_proof(zone, uploaded)
        await assert_needs_proof(zone, staged, "stage")
        for _ in range(2):
            status, text = await send(zone, with_length, DISK[1024:], chunked=False)
            assert (status, "has restarted" in text) == (409, True)
        assert (await send(zone, emptied, b"", chunked=False))[0] == 409
        path = f"/v1/images/{by_number['os_glance_v1_id']}"
        assert await zone.status("PUT", path, data=stream(DISK[1024:]), headers=OCTETS) == 409
        assert (await send(zone, await zone.create(**FORMATS), DATA))[0] == 204


async def test_after_a_restart_uploads_that_show_their_beginning_or_size_are_accepted(tmp_path):
    packed = gzip.compress(DATA)
    async with running(tmp_path) as zone:
        base = await zone.create_active(DATA)
        snapshot = {"image_type": "snapshot", "min_disk": 1, "base_image_ref": base["id"]}
        cases = [
            ({}, DISK, {}, 204),
            ({}, DISK, {"chunked": False}, 204),
            ({}, DISK, {"verb": "stage"}, 204),
            ({}, DATA, {"headers": {SIZE: str(len(DATA))}}, 204),
            ({}, DATA, {"chunked": False, "headers": {"Expect": "100-continue"}}, 204),
            ({}, b"", {"headers": {SIZE: "0"}}, 204),
            ({"disk_format": "qcow2"}, QCOW2, {}, 204),
            ({"disk_format": None}, QCOW2, {"verb": "stage"}, 204),
            ({"container_format": "compressed"}, packed, {}, 204),
            ({"disk_format": "qcow2"}, packed, {"verb": "stage"}, 204),
            (snapshot, DATA, {}, 204),
            ({"block_device_mapping": "[]", "image_type": "snapshot"}, b"", {"chunked": False}, 204),
            # The remainder of a raw disk may begin with a partition or a file.
            ({}, FAT, {}, 409),
            ({}, packed, {}, 409),
            ({}, QCOW2, {"verb": "stage"}, 409),
            ({"disk_format": "qcow2"}, DATA, {"verb": "stage"}, 409),
            ({"container_format": "compressed"}, packed[512:], {}, 409),
            ({"disk_format": "aki", "container_format": "aki"}, DATA, {}, 409),
        ]
        images = [await zone.create(**FORMATS | attributes) for attributes, *_ in cases]
    async with running(tmp_path) as zone:
        for image, (attributes, data, options, expected) in zip(images, cases, strict=True):
            status, text = await send(zone, image, data, **options)
            assert status == expected, (attributes, options, text)


def test_the_disks_of_cinder_and_nova_are_whole_by_their_size():
    sizes = (GIB, 40 * GIB, 40 * GIB - (4 << 20), 0)
    volume = FORMATS | {"properties": {}}
    assert [completeness.is_whole_disk(volume, size, {}.get) for size in sizes] == [True, True, False, False]


async def test_a_stall_is_an_interruption_but_not_for_an_upload_that_has_begun(tmp_path):
    async with running(tmp_path) as zone:
        image = await zone.create(**FORMATS)
        held = await HeldUpload.begun(zone, DATA)
        tracker = zone.gateway.images.interruptions
        clock = tracker._clock
        tracker._clock = lambda: clock() + interruptions.STALL_MIN_S + 1
        await assert_needs_proof(zone, image)
        assert await held.finish() == 204


@pytest.mark.parametrize("has_started", [True, False])
async def test_an_attempt_that_its_client_gave_up_before_the_gateway_read_it_is_noticed(tmp_path, has_started):
    """The socket blocks this event loop like a short stall, so the gateway first runs when the client has closed it."""
    async with running(tmp_path) as zone:
        gateway = zone.gateway
        image = await zone.create(**FORMATS)
        head = (
            f"PUT {image['file']} HTTP/1.1\r\nHost: h\r\nX-Auth-Token: {zone.tokens['alice']}\r\n"
            "Content-Type: application/octet-stream\r\nTransfer-Encoding: chunked\r\n"
        )
        with socket.create_connection(gateway.address) as client:
            client.sendall(head.encode() + (b"\r\n400\r\n" + DISK[:1024] if has_started else b""))

        def is_noticed():
            return bool(gateway.connections.dropped_puts or attempts.get(gateway.store.read(), image["id"]))

        await until(is_noticed, "the attempt to be noticed")
        await assert_needs_proof(zone, image)


async def test_an_attempt_that_a_follower_has_dropped_is_noticed_at_every_gateway(tmp_path):
    async with group(tmp_path, "abc") as zone:
        await zone.elect("a")
        image = await zone["a"].create(**FORMATS)
        with socket.create_connection(zone.gateway("c").address) as client:
            client.sendall(f"PUT {image['file']} HTTP/1.1\r\nHost: h\r\n".encode())
        tracker = zone.gateway("a").roles.current.images.interruptions
        await until(lambda: image["id"] not in tracker._created, "the leader to learn of it")
        assert [zone.gateway(name).connections.dropped_puts for name in "abc"] == [0, 0, 1]
        await assert_needs_proof(zone["b"], image)


async def test_a_wrong_clock_does_not_make_new_images_doubtful(tmp_path):
    async with running(tmp_path) as zone:
        zone.gateway.images.interruptions._latest_us += 3600 * 10**6  # the clock was set back since the start
        image = await zone.create(**FORMATS)
        assert (await send(zone, image, random.Random(2).randbytes(5000)))[0] == 204


async def test_the_loss_and_return_of_a_follower_and_a_failover_are_interruptions(tmp_path):
    async with group(tmp_path, "abc") as zone:
        await zone.elect("a")
        peers = zone.gateway("a").peers
        image = await zone["a"].create(**FORMATS)
        await zone.crash("c")
        await until(lambda: peers.linked() == ["b"], "the loss to be noticed")
        await assert_needs_proof(zone["b"], image)

        image = await zone["a"].create(**FORMATS)
        await zone.start("c")
        await until(lambda: len(peers.linked()) == 2, "the return")
        await assert_needs_proof(zone["b"], image)

        image, disk = [await zone["a"].create(**FORMATS) for _ in range(2)]
        await zone.crash("a")
        await zone.elect("b")
        await assert_needs_proof(zone["c"], image)
        assert (await send(zone["c"], disk, DISK))[0] == 204
        assert attempts.get(zone.gateway("b").replica.rows, disk["id"]) is None
