"""The routes of the Images API that name an image, and what to send to each."""

from __future__ import annotations

from typing import Any

from tests.harness.gateway import OCTETS, PATCH_TYPE, Zone

RENAME = b'[{"op": "replace", "path": "/name", "value": "mine"}]'
# Method and route -> what a correct request of its owner sends.
SENT: dict[str, dict[str, Any]] = {
    "PATCH /v2/images/{id}": {"headers": {"Content-Type": PATCH_TYPE}, "data": RENAME},
    "PUT /v2/images/{id}/file": {"headers": OCTETS, "data": b"x"},
    "PUT /v2/images/{id}/stage": {"headers": OCTETS, "data": b"x"},
    "POST /v2/images/{id}/import": {"json": {"method": {"name": "glance-direct"}}},
    "POST /v2/images/{id}/locations": {"json": {"url": "https://images.example/1"}},
    "POST /v2/images/{id}/members": {"json": {"member": "other"}},
    "PUT /v2/images/{id}/members/{member}": {"json": {"status": "accepted"}},
    "PUT /v1/images/{id}": {"headers": {"x-image-meta-name": "mine"}},
    "PUT /v1/images/{id}/members": {"json": {"memberships": [{"member_id": "other"}]}},
}
NAMED = {"member": "other", "tag": "old", "store": "fra"}


def routes_of_images(zone: Zone) -> list[str]:
    """Return "METHOD PATTERN" for every route that names an image."""
    app = zone.gateway.listeners.runners[0].app
    routes = []
    for route in app.router.routes():
        pattern = route.resource.canonical if route.resource else ""
        if ("{id}" in pattern or "{image}" in pattern) and not pattern.startswith("/v2/tasks"):
            routes.append(f"{route.method} {pattern}")
    return routes
