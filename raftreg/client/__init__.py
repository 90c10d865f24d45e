"""The clients of the registry: `Client` for asyncio, and `SyncClient` for other programs."""

from raftreg.client.client import Client, Document, FeedFilter, Ref, client_ssl_context, new_key
from raftreg.client.synchronous import SyncClient

__all__ = ["Client", "Document", "FeedFilter", "Ref", "SyncClient", "client_ssl_context", "new_key"]
