"""Corrupts deduplicated data, and interrupts their repair."""

import asyncio

from tests.harness.dedup.backups import day, objects
from tests.harness.dedup.simulated_store import pieces
from tests.harness.gateway import running, until


def corrupt_pack(directory, data):
    """Flip a bit of `data` in the only pack that contains them, and return the pack's path."""
    (pack,) = (file for file in objects(directory, "*.pack") if data in file.read_bytes())
    pack.write_bytes(pack.read_bytes().replace(data, bytes([data[0] ^ 1]) + data[1:]))
    return pack


def with_flips(data, offsets):
    """Return `data` with the lowest bit flipped at each of these offsets."""
    changed = bytearray(data)
    for offset in offsets:
        changed[offset] ^= 1
    return bytes(changed)


async def wait_marked_corrupt(zone, count):
    """Wait until exactly `count` images are marked corrupt."""
    await until(lambda: len(zone.gateway.blobs.scrub.damaged()) == count, f"{count} images to be marked corrupt")


async def late_repair(directory, cluster, settings):
    """Assert that a delayed write of a partial repair does no harm, and that its object is removed.

    The gateway stops during that write, and the store applies it only after the complete repair.
    """
    data = day(0)[:240_000]
    held = asyncio.Future()

    async def hold(name, body, size):
        if name.endswith((".0.pack", ".manifest")):
            return await write(name, body, size)
        held.set_result((name, b"".join([piece async for piece in body])))
        return await asyncio.Event().wait()

    async def removed(name):
        while await store.size(name) is not None:  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    async with running(directory, registry=cluster, more=settings) as zone:
        await zone.drained()
        image = await zone.create_active(data, instance_uuid="server")
        own_stores = zone.gateway.blobs.own_stores
        store = own_stores.get("default")
        pack_store = own_stores.pack_stores["default"]
        ((pack, size, _),) = [entry async for entry in store.names() if entry[0].endswith(".pack")]
        intact = b"".join([piece async for piece in store.read(pack, 0, size)])
        await store.write(pack, pieces(with_flips(intact, [0, 200_000])), size)
        await zone.gateway.blobs.scrub.begin()
        await wait_marked_corrupt(zone, 1)
        write = pack_store.write
        pack_store.write = hold
        await zone.create_active(data[:100_000], instance_uuid="server")
        late_name, late_data = await held
        await zone.create_active(data, instance_uuid="server")
    async with running(directory, registry=cluster, more=settings) as zone:
        store = zone.gateway.blobs.own_stores.get("default")
        await wait_marked_corrupt(zone, 0)
        await removed(pack)
        await store.write(late_name, pieces(late_data), len(late_data))
        assert await zone.data(image) == data
        await zone.gateway.blobs.scrub.begin()
        await removed(late_name)
        assert await zone.data(image) == data
