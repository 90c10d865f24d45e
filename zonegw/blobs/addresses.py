"""Records the configured address (directory, bucket, container or pool) of each of this zone's data stores.

Each start records them, so that `zonegw config check` can distinguish a changed setting from a lost disk.
"""

from typing import NamedTuple

from zonegw.config.gateway import Config
from zonegw.config.stores import FilesystemConfig, RbdConfig, S3Config, StoreConfig, SwiftConfig
from zonegw.database import schema
from zonegw.database.store import Store, Txn
from zonegw.records import StoreAddress, StoreAddresses
from zonegw.stores.interface import DEFAULT_STORE

DIRECTORY = "directory"


class History(NamedTuple):
    """The data stores' addresses, by store name: at the gateway's `last` start, and `before` their latest change.

    Each is None if the database has no record of it.
    """

    last: StoreAddresses | None = None
    before: StoreAddresses | None = None


def entries(config: Config) -> dict[str, StoreConfig]:
    """Return the configuration of this zone's data stores by name, including the implicit store `default`."""
    implicit = FilesystemConfig(name=DEFAULT_STORE, directory=config.data_dir / "data")
    return {entry.name: entry for entry in (implicit, *config.stores) if entry.zone is None}


def configured(config: Config) -> StoreAddresses:
    return {name: _address(entry) for name, entry in entries(config).items()}


def _address(entry: StoreConfig) -> StoreAddress:
    match entry:
        case FilesystemConfig():
            return [DIRECTORY, *(str(path.absolute()) for path in (entry.directory, *entry.more_directories))]
        case S3Config():
            return ["bucket", entry.bucket, entry.endpoint, "virtual_hosted" if entry.virtual_hosted else ""]
        case SwiftConfig():
            account = entry.user if entry.auth == "v1" else f"{entry.project_domain}/{entry.project}"
            return ["container", entry.container, entry.url or entry.auth_url, account, entry.region or ""]
        case RbdConfig():
            return ["pool", entry.pool, str(entry.ceph_conf.absolute())]
    raise AssertionError(f"{type(entry).__name__} is not a known type of data store")


def format_address(address: StoreAddress) -> str:
    kind, name, *more = filter(None, address)
    return f"{kind} {name} ({', '.join(more)})" if more else f"{kind} {name}"


def history(txn: Txn) -> History:
    return History(*txn.row(schema.STORE_ADDRESSES) or ())


def record(store: Store, config: Config) -> None:
    """Save the configured store addresses in `store`, this machine's own database, if they have changed."""
    last = history(store.read()).last
    now = configured(config)
    if last != now:
        with store.transaction() as txn:
            txn.set_row(schema.STORE_ADDRESSES, (now, last))
