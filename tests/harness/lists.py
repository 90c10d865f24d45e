"""The images of a gateway that serves no requests, for tests that fill its catalogue directly and read lists."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from zonegw.config.gateway import Auth, Config
from zonegw.config.limits import Limits
from zonegw.gateway.machine import Machine, open_store
from zonegw.gateway.role import Role
from zonegw.images.images import Images
from zonegw.sync.uplink import Uplink


@contextmanager
def opened(directory: Path, limits: Limits) -> Iterator[Images]:
    """Yield the images of a gateway of the zone `fra`, whose database is in `directory`."""
    config = Config(
        zone="fra",
        gateway="fra-1",
        data_dir=directory,
        listen=("127.0.0.1", 0),
        endpoints=("http://127.0.0.1:1",),
        auth=Auth(("none",)),
        limits=limits,
    )
    with closing(open_store(config, sync=False)) as store:
        yield Role(config, Uplink(config), Machine(config, store)).images
