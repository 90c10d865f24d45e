"""What is left of a gateway's disks and limits, for the forecast of when one is full."""

from zonegw.blobs.stores import OwnStores
from zonegw.cache.data_cache import DataCache
from zonegw.database.store import Store, free_bytes


def left(store: Store, stores: OwnStores, cache: DataCache) -> dict[str, int]:
    """Bytes until writes are refused, by what is full then. The cache gives way, so it counts as free."""
    limits, device = store.limits, store.directory.stat().st_dev
    evictable = max(0, cache.used_bytes - cache.pinned_bytes)
    room = {
        "limits.store_soft_limit_bytes": limits.store_soft_limit_bytes - store.used_bytes(),
        "disk": free_bytes(store.directory) + evictable - limits.disk_reserve_bytes,
    }
    for files in stores.files():
        room[f"max_bytes of store {files.name}"] = files.max_bytes - files.used_bytes
        if files.device != device:
            room[f"disk of store {files.name}"] = files.free_bytes - limits.disk_reserve_bytes
    return room
