"""The routes by which clients discover the API: its versions, JSON schemas and OpenAPI document."""

import importlib.resources
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web

from zonegw.api.context import Links, json_response
from zonegw.api.metadef_schemas import METADEF_SCHEMAS
from zonegw.api.schema import SCHEMAS
from zonegw.errors import NotFound

CURRENT = "v2.18"
SUPPORTED = tuple(f"v2.{minor}" for minor in (17, 16, 15, 14, 13, 12, 11, 10, 9, 8, 7, 6, 5, 4, 3, 2, 1, 0))
# The methods that load balancers use for health checks; a GET route also serves HEAD. HAProxy's default is `OPTIONS /`.
PROBES = ("GET", "OPTIONS")
# This document is not generated. Tests compare it with the routes and with real responses.
OPENAPI = importlib.resources.files("zonegw.api") / "openapi.json"

# Patterns for the paths outside the API, to which Glance responds with its list of versions.
_INSIDE = "(?:v2|console)(?:/|$)|zonegw/|(?:versions|healthcheck|livez|readyz|metrics)$"
_OTHER_PATHS = f"/{{other:(?!{_INSIDE}).+}}"
_OTHER_PATHS_WITH_V1 = f"/{{other:(?!v1/|{_INSIDE}).+}}"


@dataclass(slots=True)
class Discovery:
    """Handlers for API versions, schemas and the OpenAPI document. `versions_v1` is empty if the Images API v1 is
    disabled.
    """

    links: Links
    versions_v1: tuple[str, ...] = field(default=())
    # Read at start, since an upgrade may replace the file while this release still runs.
    document: bytes = field(default_factory=OPENAPI.read_bytes)
    schemas: dict[str, dict[str, Any]] = field(default_factory=SCHEMAS.copy)

    def routes(self) -> list[web.RouteDef]:
        return [
            *(web.route(method, "/", self.choices) for method in PROBES),
            *(web.route(method, "/versions", self.versions) for method in PROBES),
            web.get("/v2", self.redirect_to_v2, allow_head=False),
            web.get("/v2/schemas/{name:.+}", self.schema, allow_head=False),
            web.get("/zonegw/v1/openapi.json", self.openapi, allow_head=False),
            web.route("*", _OTHER_PATHS_WITH_V1 if self.versions_v1 else _OTHER_PATHS, self.choices),
        ]

    # Versions.

    async def choices(self, request: web.Request) -> web.Response:
        return json_response(self._versions(request), status=300)

    async def versions(self, request: web.Request) -> web.Response:
        return json_response(self._versions(request))

    async def redirect_to_v2(self, request: web.Request) -> web.Response:
        return web.Response(status=302, headers={"Location": f"{self.links.base(request)}/v2/"})

    def _versions(self, request: web.Request) -> dict[str, Any]:
        base = self.links.base(request)
        rows = [(CURRENT, "CURRENT", "v2"), *((name, "SUPPORTED", "v2") for name in SUPPORTED)]
        rows += [(name, "DEPRECATED", "v1") for name in self.versions_v1]
        return {
            "versions": [
                {"id": name, "status": status, "links": [{"rel": "self", "href": f"{base}/{path}/"}]}
                for name, status, path in rows
            ]
        }

    # Descriptions.

    async def openapi(self, request: web.Request) -> web.Response:
        return web.Response(body=self.document, content_type="application/json")

    async def schema(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        schemas = self.schemas | METADEF_SCHEMAS
        if name not in schemas:
            raise NotFound(f"No schema {name}: the schemas are {', '.join(schemas)}")
        return json_response(schemas[name])
