"""The setting `registry.tenants`: the projects whose images the catalogue holds."""

from urllib.parse import quote

Tenants = frozenset[str]
"""The IDs of the projects whose images the catalogue holds. The empty set means all projects."""


def query_bytes(tenants: Tenants) -> int:
    """Return an upper bound on the bytes that these projects add to the query string of a request to the registry."""
    return sum(len(quote(tenant, safe="")) + len("&known_tenant=") for tenant in tenants)
