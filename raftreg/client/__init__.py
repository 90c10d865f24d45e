"""The asyncio client of the registry, for gateways and tools."""

from raftreg.client.client import Client, Document, FeedFilter, Ref, client_ssl_context, new_key

__all__ = ["Client", "Document", "FeedFilter", "Ref", "client_ssl_context", "new_key"]
