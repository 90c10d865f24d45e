"""Example requests to the registry's HTTP API, valid and invalid."""

from __future__ import annotations

from typing import Any

from raftreg.protocol import wire
from raftreg.state.encoding.tables import FEATURE_LEVEL
from tests.harness.registry import Http

UUID = "0b1c2d3e-0000-4000-8000-00000000000a"
SESSION = "5e551017-0000-4000-8000-000000000001"
# Invalid requests: method, path, body, and the expected status, error code and part of the message.
BAD = [
    ("POST", "images", b"", 400, "invalid", "empty"),
    ("POST", "images", b"{", 400, "bad_json", "not JSON"),
    ("POST", "images", b"[]", 400, "invalid", "map"),
    ("POST", "images", b'{"attributes": 7}', 400, "invalid", "attributes must be a map"),
    ("POST", "images", b'{"colour": 7}', 400, "invalid", "unknown field 'colour'"),
    ("POST", "images", b'{"attributes": {"status": "purple"}}', 400, "invalid", "status"),
    ("POST", "images", b'{"uuid": "nope"}', 400, "invalid", "uuid"),
    ("POST", "images", b'{"number": true}', 400, "invalid", "whole number"),
    ("GET", "images/0", None, 400, "invalid", "neither"),
    ("GET", "images/nope", None, 400, "invalid", "neither"),
    ("GET", "images/99999999999999999", None, 400, "invalid", "neither"),
    ("GET", f"images/1?uuid={UUID}x", None, 400, "invalid", "neither"),
    ("GET", "images/1?number=2", None, 400, "image_mismatch", "two images"),
    ("GET", "images/1?consistency=maybe", None, 400, "invalid", "linearizable"),
    ("GET", "images/1?consistency=bounded", None, 400, "invalid", "max_staleness"),
    ("GET", "images/1?consistency=bounded&max_staleness=-1", None, 400, "invalid", "0 or more"),
    ("GET", "images/1?consistency=bounded&max_staleness=nan", None, 400, "invalid", "0 or more"),
    ("GET", "images?limit=x", None, 400, "invalid", "whole number"),
    ("GET", "images?lost=perhaps", None, 400, "invalid", "true or false"),
    ("GET", f"zones?after={'x' * 64}", None, 400, "invalid", "name of a zone"),
    ("GET", f"zones/{'x' * 600}", None, 404, "zone_not_found", "not registered"),
    ("GET", "sessions?after=nope", None, 400, "invalid", "UUID of a session"),
    ("POST", "level/raise", b'{"level": "high"}', 400, "invalid", "whole number"),
    ("POST", "level/raise", b'{"level": 0}', 400, "invalid", "never go back"),
    (
        "POST",
        "level/raise",
        b'{"level": %d}' % (FEATURE_LEVEL + 1),
        409,
        "level_held_back",
        f"voter a (supports {FEATURE_LEVEL})",
    ),
    ("PUT", "level/hold", b"{}", 400, "invalid", "held is missing"),
    ("PUT", "level/hold", b'{"held": "yes"}', 400, "invalid", "true or false"),
    ("GET", "images?colour=x", None, 400, "invalid", "unknown parameter"),
    ("GET", "images?sort=colour", None, 400, "invalid", "sort"),
    ("GET", "images?size_min=some", None, 400, "invalid", "whole number"),
    ("GET", "images?protected=maybe", None, 400, "invalid", "true or false"),
    ("GET", "images?properties=x", None, 400, "invalid", "unknown parameter"),
    ("GET", "images?sort=name:up", None, 400, "invalid", "asc"),
    ("PATCH", "images/1", b'{"set": []}', 400, "invalid", "set must be a map"),
    ("PATCH", "images/999999", b'{"set": {"name": "x"}}', 404, "image_not_found", ""),
    ("DELETE", "images/1?force=perhaps", None, 400, "invalid", "true or false"),
    ("POST", "ids", b'{"count": 0}', 400, "invalid", "count"),
    ("POST", "ids", b"{}", 400, "invalid", "count is missing"),
    ("POST", "batch", b'{"operations": []}', 413, "too_large", "operations"),
    ("POST", "batch", b'{"operations": [7]}', 400, "invalid", "operation 0"),
    ("POST", "batch", b'{"operations": [{"op": "set_zone_lease"}]}', 400, "invalid", "op"),
    ("POST", "sessions", b"{}", 400, "invalid", "missing"),
    ("POST", f"sessions/{SESSION}/operations", b'{"operations": [{"sequence": 1}]}', 400, "invalid", "missing"),
    ("POST", "zones/nowhere/heartbeat", b'{"gateway": "g"}', 404, "zone_not_found", "not registered"),
    ("GET", "zones/nowhere", None, 404, "zone_not_found", "not registered"),
    ("GET", "changes", None, 400, "invalid", "after"),
    ("GET", "changes?after=7", None, 400, "invalid", "cursor"),
    ("GET", "changes?after=9.0", None, 410, "wrong_epoch", "bootstrap"),
    ("GET", "nowhere", None, 404, "unknown_route", "no such route"),
    ("PUT", "images", b"{}", 405, "method_not_allowed", "use"),
]


def image(name: str = "cirros", **more: Any) -> dict[str, Any]:
    """Return the body of a request that creates an image."""
    return {"attributes": {"name": name, "disk_format": "qcow2", "container_format": "bare"}, **more}


async def create(http: Http, name: str = "cirros", **more: Any) -> dict[str, Any]:
    """Create an image, and return it."""
    response = await http("POST", "images", image(name, **more))
    assert response.status == 201, response.body
    created: dict[str, Any] = response.body["image"]
    return created


def session(gateway: str = "ams-1", zone: str = "ams") -> dict[str, Any]:
    """Return the body of a request that opens a gateway's session."""
    return {
        "gateway": gateway, "zone": zone, "session": SESSION, "highest_sequence": 0, "acked_sequence": 0,
        "acked_hash": wire.CHAIN_START.hex(),
    }  # fmt: skip
