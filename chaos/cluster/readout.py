"""Reads from running processes: status documents, and the images of a registry."""

from __future__ import annotations

import http.client
import json
import ssl
from collections.abc import Mapping
from typing import Any

from chaos.cluster.ports import split
from chaos.cluster.wiring import Wiring
from raftreg.client.client import Client
from raftreg.state.schema import Image

LIST_PAGE = 500
# On loopback, a healthy process responds at once.
PROBE_TIMEOUT_S = 2.0
PROBE_BYTES_MAX = 1024 * 1024


def get(
    address: str, path: str, context: ssl.SSLContext | None, headers: Mapping[str, str] | None = None
) -> bytes | None:
    """Send a GET request and return the body; None unless it gets status 200. The socket timeout is PROBE_TIMEOUT_S."""
    host, port = split(address)
    connection: http.client.HTTPConnection = (
        http.client.HTTPSConnection(host, port, timeout=PROBE_TIMEOUT_S, context=context)
        if context
        else http.client.HTTPConnection(host, port, timeout=PROBE_TIMEOUT_S)
    )
    try:
        connection.request("GET", path, headers=dict(headers or {}))
        response = connection.getresponse()
        return response.read(PROBE_BYTES_MAX) if response.status == 200 else None
    except (OSError, http.client.HTTPException, ValueError):
        return None
    finally:
        connection.close()


def get_json(
    address: str, path: str, context: ssl.SSLContext | None, headers: Mapping[str, str] | None = None
) -> dict[str, Any] | None:
    """Send a GET request and return the JSON object in the response; None if it fails or has another body."""
    try:
        document = json.loads(get(address, path, context, {"Accept": "application/json", **(headers or {})}) or b"")
    except ValueError:
        return None
    return document if isinstance(document, dict) else None


def gateway_status(wiring: Wiring, gateway: str, address: str | None = None) -> dict[str, Any] | None:
    """Return a gateway's status document, requested at `address` if given; None if the request fails."""
    headers = {"X-Auth-Token": wiring.status_token(gateway)}
    return get_json(address or wiring.listen(f"images-{gateway}"), "/zonegw/v1/status", None, headers)


async def registry_images(client: Client) -> list[Image]:
    """Return all of the registry's images that are not deleted. Each page is a linearizable read."""
    images: list[Image] = []
    after: dict[str, Any] = {}
    while True:
        page = await client.list_images(limit=LIST_PAGE, **after)
        images += page["images"]
        if page.get("next") is None:
            return images
        after = {"marker": page["next"]}
