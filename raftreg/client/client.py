"""The client of the registry API. It chooses endpoints, fails over, and retries requests that are safe to repeat.

Endpoints are voters and observers. Writes and linearizable reads go to the leader. Other reads, bootstraps and the
changefeed go to the nearest endpoint that responds.

Most writes are safe to repeat: they are idempotent, or get an idempotency key if the caller gives none
(`raftreg.client.requests`).

    async with Client(["https://a:4711", "https://b:4711"], ssl=client_ssl_context(ca, cert, key)) as registry:
        image = await registry.create_image(attributes={"name": "cirros"})
        async for message in registry.changes("1.0"):
            ...

All methods raise errors of `raftreg.errors`. `error.definite` is true if the request was surely not applied.
"""

import ssl as tls
from pathlib import Path
from typing import Self, Unpack

from raftreg.client.arguments import ClientOptions, ImageQuery, NewImage, UpdateOptions
from raftreg.client.cluster import ClusterRequests
from raftreg.client.configured import Urls, client_options
from raftreg.client.definitions import DefinitionRequests, ProjectPage
from raftreg.client.distribution import DistributionRequests
from raftreg.client.feed import FeedRequests
from raftreg.client.images import History, ImagePage, ImageRequests, Ref
from raftreg.client.requests import Document, new_key
from raftreg.client.servers import ServerPage, ServerRequests
from raftreg.client.status import PeerStatus
from raftreg.client.zones import AppliedState, BlockPage, Lease, ZoneRequests
from raftreg.config import TlsFiles
from raftreg.credentials import certificates
from raftreg.protocol.feed_filter import FeedFilter

__all__ = ["Client", "Document", "FeedFilter", "Ref", "client_ssl_context", "new_key"]
# The types of keyword arguments.
__all__ += ["ClientOptions", "ImageQuery", "NewImage", "UpdateOptions"]
# The types that the methods return.
__all__ += ["AppliedState", "BlockPage", "History", "ImagePage", "Lease", "PeerStatus", "ProjectPage", "ServerPage"]


def client_ssl_context(ca: Path | str, cert: Path | str, key: Path | str) -> tls.SSLContext:
    """Return the TLS context for `Client` from PEM files. It accepts any peer of the cluster, at any address."""
    return certificates.api_client_context(TlsFiles(*(Path(file).expanduser() for file in (ca, cert, key))))


class Client(
    ImageRequests, FeedRequests, ZoneRequests, DefinitionRequests, ServerRequests, DistributionRequests, ClusterRequests
):
    """The asyncio client of one registry. Use one per process, in one event loop. `Requests` describes the options."""

    @classmethod
    def from_config(
        cls,
        config: Path | str | None = None,
        *,
        endpoints: Urls = (),
        tls: Path | str | None = None,
        **options: Unpack[ClientOptions],
    ) -> Self:
        """Create a client from a configuration or a certificate directory. Raises `raftreg.client.ConfigError`.

        The arguments work like the options of the `raftreg` command. `tls` is a directory with ca.pem, cert.pem and
        key.pem. `config` supplies the defaults for `tls` and `endpoints`: it is the directory that `raftreg init`
        wrote, or a peer's configuration, and by default $RAFTREG_CONFIG.
        """
        return cls(**{**client_options(config, endpoints, tls), **options})
