"""Creates the data store for a [[stores]] entry of zonegw.toml."""

from zonegw.config.limits import Limits
from zonegw.config.stores import FilesystemConfig, RbdConfig, S3Config, StoreConfig, SwiftConfig
from zonegw.stores.filesystem import FilesystemStore
from zonegw.stores.interface import DataStore
from zonegw.stores.rbd import RbdStore
from zonegw.stores.swift import SwiftStore


def open_data_store(config: StoreConfig, limits: Limits, user: str = "") -> DataStore:
    """Create the configured store without connecting to it: a remote store may be down when the gateway starts.

    `user` differs between the gateways that use the store, so that their checks don't disturb each other.
    """
    if isinstance(config, FilesystemConfig):
        return FilesystemStore(
            config.directory,
            max_bytes=config.max_bytes or limits.data_store_max_bytes,
            disk_reserve_bytes=limits.disk_reserve_bytes,
            chunk_bytes=limits.data_chunk_bytes,
            name=config.name,
            limits=limits,
            is_shared=config.shared,
            more_directories=config.more_directories,
        )
    if isinstance(config, SwiftConfig):
        return SwiftStore(config, limits)
    if isinstance(config, S3Config):
        from zonegw.stores.s3 import S3Store  # importing botocore takes a tenth of a second

        return S3Store(config, limits, user)
    if isinstance(config, RbdConfig):
        return RbdStore(config, limits)
    raise AssertionError(f"{type(config).__name__} is not a known type of data store")
