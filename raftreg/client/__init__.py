"""The clients of the registry: `Client` for asyncio, and `SyncClient` for other programs."""

from raftreg.client.client import Client, Document, FeedFilter, Ref, client_ssl_context, new_key
from raftreg.client.synchronous import SyncClient
from raftreg.config import ConfigError

__all__ = ["Client", "ConfigError", "Document", "FeedFilter", "Ref", "SyncClient", "client_ssl_context", "new_key"]
