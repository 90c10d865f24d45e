"""The gateway's OpenAPI document against the code, and against the answers of a running gateway.

As in test_openapi, schemas are closed for the comparison: a field that an answer has and the document doesn't is a
failure too.
"""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from raftreg.model.server_disks import stated_size
from tests.harness.gateway import PATCH_TYPE, Zone, running
from tests.harness.openapi_document import Document, walk
from tests.harness.parked import parked_create
from tests.harness.registry import registry
from tests.harness.server_backups import finding
from tests.harness.write_outcomes import WRITES, Outcomes, outcomes_of
from zonegw import errors
from zonegw.access.visibility import MEMBER_STATUSES
from zonegw.api import schema as images_schema
from zonegw.api import v1_headers, v1_query
from zonegw.api.admission import OPEN_ROUTES
from zonegw.api.context import OCTETS
from zonegw.api.discovery import OPENAPI
from zonegw.api.metadef_schemas import METADEF_SCHEMAS
from zonegw.database.listing import SORT_CODES
from zonegw.images import query
from zonegw.images.attributes import CONTAINER_FORMATS, DEFAULTS, DISK_FORMATS, INT32_MAX, VISIBILITIES

pytestmark = pytest.mark.slow

PUBLISHED = Document(json.loads(OPENAPI.read_text()))
DOCUMENT = PUBLISHED.raw
operations, resolved = PUBLISHED.operations, PUBLISHED.resolved
parameters, check = PUBLISHED.parameters, PUBLISHED.check
SCHEMAS = DOCUMENT["components"]["schemas"]
STATE_HEADERS = {"x-openstack-request-id", "X-Zonegw-State", "X-Zonegw-Staleness", "X-Zonegw-Revision"}
OTHER_PATHS = ("*", "/{other}")
JSON = "application/json"


def in_query(method: str, path: str) -> set[str]:
    return {name for name, parameter in parameters(method, path).items() if parameter["in"] == "query"}


# -- the document by itself ---------------------------------------------------------------------------------------


def test_the_document_is_openapi_3_1_and_every_reference_leads_somewhere() -> None:
    assert re.fullmatch(r"3\.1\.\d+", DOCUMENT["openapi"])
    # The token is named as a requirement; a wrong method belongs to no operation.
    unnamed = {"#/components/securitySchemes/token", "#/components/responses/MethodNotAllowed"}
    assert PUBLISHED.unused_components() == unnamed


def test_every_schema_is_json_schema() -> None:
    PUBLISHED.check_schemas()


def test_every_operation_is_named_once_and_its_links_name_operations() -> None:
    PUBLISHED.check_operations()
    names = {operation["operationId"] for operation in operations().values()}
    for part in walk(DOCUMENT["paths"]):
        assert part.get("operationId") in {None, *names}


def test_every_answer_says_how_current_it_is_and_every_refusal_comes_as_html_or_json() -> None:
    for (method, path), operation in operations().items():
        for status, response in operation["responses"].items():
            answer = resolved(response)
            assert answer["description"]
            assert set(answer["headers"]) >= STATE_HEADERS, (method, path, status)
            if status >= "400":
                failed_check = {"text/plain"} if (path, status) == ("/readyz", "503") else set()
                assert set(answer["content"]) == {"text/html", JSON, *failed_check}


# -- the document and the code ------------------------------------------------------------------------------------


async def test_every_route_is_documented_and_nothing_else(zone: Zone) -> None:
    app = zone.gateway.listeners.runners[0].app
    routes = {(route.method, route.resource.canonical) for route in app.router.routes() if route.resource}
    assert routes == {*operations(), OTHER_PATHS}


def test_only_the_open_routes_are_documented_without_a_token() -> None:
    without = {path for (_, path), operation in operations().items() if operation.get("security") == []}
    assert {*without, OTHER_PATHS[1]} == OPEN_ROUTES
    assert all("401" in operation["responses"] for (_, path), operation in operations().items() if path not in without)


def error_classes() -> list[type[errors.GatewayError]]:
    """Classes that reach clients; the base class alone is never raised."""

    def below(kind: type[errors.GatewayError]) -> list[type[errors.GatewayError]]:
        return [kind, *(found for child in kind.__subclasses__() for found in below(child))]

    return below(errors.GatewayError)[1:]


def test_every_error_code_and_its_status_are_documented_and_no_other() -> None:
    # `error` is aiohttp's own refusals: a path or a method that there is not.
    assert set(SCHEMAS["ErrorCode"]["enum"]) == {kind.code for kind in error_classes()} | {"error"}
    described = {
        (status, code)
        for operation in operations().values()
        for status, response in operation["responses"].items()
        if status >= "400"
        for code in re.findall(r"`(\w+)`", resolved(response)["description"])
    }
    assert described == {(str(kind.http_status), kind.code) for kind in error_classes()}


def test_enumerations_and_bounds_are_those_of_the_code() -> None:
    assert SCHEMAS["Visibility"]["enum"] == list(VISIBILITIES)
    assert SCHEMAS["ImageStatus"]["enum"] == list(images_schema.IMAGE_STATUSES)
    assert SCHEMAS["DiskFormat"]["enum"] == [None, *DISK_FORMATS]
    assert SCHEMAS["ContainerFormat"]["enum"] == [None, *CONTAINER_FORMATS]
    assert SCHEMAS["MemberStatus"]["enum"] == list(MEMBER_STATUSES)
    assert SCHEMAS["Minimum"]["maximum"] == INT32_MAX
    listed = parameters("GET", "/v2/images")
    assert set(listed["sort_key"]["schema"]["items"]["enum"]) == set(SORT_CODES)
    assert set(re.findall(r"[a-z_]{5,}|id|name|size", listed["sort"]["schema"]["pattern"])) == set(SORT_CODES)
    assert listed["visibility"]["schema"]["enum"] == [*query.VISIBILITIES, ""]  # an empty filter is none
    schema_names = parameters("GET", "/v2/schemas/{name}")["name"]["schema"]["enum"]
    assert schema_names == [*images_schema.SCHEMAS, *METADEF_SCHEMAS]


def test_images_have_the_attributes_of_the_schema_that_clients_get() -> None:
    described = SCHEMAS["Image"]["properties"]
    assert set(described) == set(images_schema.IMAGE_PROPERTIES)
    for name, schema in images_schema.IMAGE_PROPERTIES.items():
        assert kinds(described[name]) == kinds(schema), name
    assert set(SCHEMAS["ImageCreate"]["properties"]) == {*DEFAULTS, "id", "tags"}
    refused = {name for name in images_schema.READ_ONLY if not name.startswith(images_schema.RESERVED_PREFIX)}
    assert {*SCHEMAS["CreateName"]["not"]["anyOf"][0]["enum"], "id"} == refused
    assert set(SCHEMAS["Member"]["properties"]) == set(images_schema.MEMBER_PROPERTIES)


def kinds(schema: Mapping[str, Any]) -> set[str]:
    """JSON types that a schema allows."""
    schema = resolved(dict(schema))
    if "anyOf" in schema:
        return {kind for part in schema["anyOf"] for kind in kinds(part)}
    found = schema["type"]
    return {found} if isinstance(found, str) else set(found)


def test_the_parameters_of_lists_are_those_that_the_api_takes() -> None:
    taken = {*query._PARAMETERS, "sort", "sort_key", "sort_dir", "os_hidden", "properties"}
    assert in_query("GET", "/v2/images") == taken - {"changes-since"}  # only ever refused
    filters = {"name", *v1_query.EQUAL, "changes-since", "marker", "is_public", "deleted", "properties"}
    for path in ("/v1/", "/v1/images", "/v1/images/detail"):
        assert in_query("GET", path) == {*v1_query.SHARED, *filters}


def test_the_headers_of_v1_are_those_that_the_api_takes() -> None:
    described = {name for name in parameters("PUT", "/v1/images/{id}") if name.startswith(v1_headers.META)}
    # Data from elsewhere are never taken.
    assert described == {v1_headers.META + name for name in v1_headers._ATTRIBUTES} - {"x-image-meta-location"}


# -- the document and real answers --------------------------------------------------------------------------------


class DescribedApi:
    """Requests to a gateway, whose answers must be as documented; remembers which were seen."""

    def __init__(self, zone: Zone) -> None:
        self.zone = zone
        self.seen: set[tuple[str, str, int]] = set()

    async def __call__(self, method: str, path: str, expected: int, **options: Any) -> Any:
        """The decoded answer, which must have the `expected` status. Redirects are not followed."""
        sent = options.get("json")
        async with self.zone.ask(method, path, allow_redirects=False, **options) as answer:
            body = await answer.read()
            assert answer.status == expected, body
            template = self._template(path.partition("?")[0])
            operation = operations().get((method, template or ""))
            if operation is None:
                response = DOCUMENT["components"]["responses"]["MethodNotAllowed" if template else "NotFound"]
            else:
                response = resolved(operation["responses"][str(answer.status)])
                self.seen.add((method, template or "", answer.status))
                if sent is not None and answer.status < 400:
                    kind = (options.get("headers") or {}).get("Content-Type", JSON)
                    check(sent, operation["requestBody"]["content"][kind]["schema"])
            check_headers(answer.headers, response)
            return self._content(answer.content_type, body, response)

    @staticmethod
    def _content(kind: str, body: bytes, response: dict[str, Any]) -> Any:
        if "content" not in response:
            assert body == b""
            return None
        schema = response["content"][kind]["schema"]
        if kind != JSON:
            return body
        decoded = json.loads(body)
        check(decoded, schema)
        return decoded

    @staticmethod
    def _template(path: str) -> str | None:
        """The documented path: of several that fit, the one with the most fixed text."""
        fitting = [t for t in DOCUMENT["paths"] if re.fullmatch(re.sub(r"\\\{\w+\\\}", "[^/]+", re.escape(t)), path)]
        return min(fitting, key=lambda template: template.count("{"), default=None)


def check_headers(given: Mapping[str, str], response: dict[str, Any]) -> None:
    for name, header in response.get("headers", {}).items():
        described = resolved(header)
        assert name in given or not described.get("required"), name
        if name in given:
            numeric = resolved(described["schema"]).get("type") == "integer"
            check(json.loads(given[name]) if numeric else given[name], described["schema"])


@pytest.fixture
async def described_api(tmp_path: Path) -> AsyncIterator[DescribedApi]:
    """A gateway with a registry behind it."""
    async with registry(tmp_path) as cluster, running(tmp_path / "zone", registry=cluster) as zone:
        await zone.drained()
        yield DescribedApi(zone)


DATA = {"Content-Type": OCTETS}
PATCHES = {"Content-Type": PATCH_TYPE}
FORMATS = {"disk_format": "raw", "container_format": "bare"}


async def exercise_v2(described_api: DescribedApi) -> None:
    """Every operation on images of v2, with the answers that it has while all is well."""
    image = await described_api("POST", "/v2/images", 201, json={**FORMATS, "name": "x", "tags": ["t"], "hw_x": "y"})
    path = image["self"]
    await described_api("POST", "/v2/images", 409, json={"id": image["id"]})
    await described_api("POST", "/v2/images", 403, json={"status": "active"}, headers={"Accept": JSON})
    await described_api("GET", path + "/file", 204)
    await described_api("PUT", path + "/file", 400, data=b"abc", headers={**DATA, "x-openstack-image-size": "4"})
    await described_api("PUT", path + "/file", 204, data=b"abcdef", headers=DATA)
    await described_api("PUT", path + "/file", 409, data=b"abcdef", headers=DATA)
    await described_api("PUT", path + "/file", 415, data=b"abcdef", headers={"Content-Type": "text/plain"})
    assert await described_api("GET", path + "/file", 200) == b"abcdef"
    assert await described_api("GET", path + "/file", 206, headers={"Range": "bytes=1-2"}) == b"bc"
    await described_api("GET", path + "/file", 416, headers={"Range": "bytes=9-"})
    await described_api("GET", "/v2/images?limit=1&sort=name:asc&visibility=shared&tag=t&hw_x=y", 200)
    await described_api("GET", "/v2/images?limit=x", 400)
    await described_api("GET", path, 200)
    await described_api("GET", path, 200, user="root")
    await described_api("GET", path, 404, user="bob")
    await described_api("GET", path, 401, user=None)
    await described_api("PATCH", path, 200, json=[{"op": "replace", "path": "/name", "value": "z"}], headers=PATCHES)
    await described_api("PATCH", path, 415, json=[])
    await described_api("POST", f"{path}/members", 200, json={"member": "other"})
    await described_api("GET", f"{path}/members", 200)
    await described_api("GET", f"{path}/members/other", 200, user="bob")
    await described_api("PUT", f"{path}/members/other", 200, json={"status": "accepted"}, user="bob")
    await described_api("DELETE", f"{path}/members/other", 204)
    await described_api("PUT", f"{path}/tags/blue", 204)
    await described_api("DELETE", f"{path}/tags/blue", 204)
    await described_api("POST", f"{path}/actions/deactivate", 204)
    await described_api("GET", path + "/file", 403)
    await described_api("POST", f"{path}/actions/reactivate", 204)
    await described_api("DELETE", f"/v2/stores/fra/{image['id']}", 403)
    (place,) = await described_api("GET", f"{path}/locations", 200, user="root")
    assert place["metadata"] == {"store": "fra"}
    await described_api("GET", f"{path}/locations", 403)
    await described_api("POST", f"{path}/locations", 409, json={"url": "https://images.example/1"})
    await described_api("POST", f"{path}/locations", 400, json={})
    from_a_page = {"Content-Type": "text/plain", "Origin": "https://elsewhere.example"}
    await described_api("POST", f"{path}/locations", 415, data=b"{}", headers=from_a_page)
    other = (await described_api("POST", "/v2/images", 201, json=FORMATS, user="root"))["self"]
    await described_api("POST", f"{other}/locations", 202, json={"url": place["url"]}, user="root")
    await described_api("DELETE", path, 204)
    await described_api("DELETE", path, 404)


async def exercise_imports(described_api: DescribedApi) -> None:
    """An import by every operation that has to do with one."""
    image = await described_api("POST", "/v2/images", 201, json=FORMATS)
    path = image["self"]
    await described_api("PUT", f"{path}/stage", 204, data=b"abc", headers=DATA)
    await described_api("POST", f"{path}/import", 202, json={"method": {"name": "glance-direct"}})
    (task,) = (await described_api("GET", f"{path}/tasks", 200))["tasks"]
    await described_api("GET", task["self"], 200)
    assert (await described_api("GET", "/v2/tasks?limit=1&sort_key=status", 200))["tasks"]
    await described_api("POST", f"{path}/import", 400, json={"method": {}})
    fetched = {"import_from": "http://localhost/1", "image_properties": {"disk_format": "raw"}}
    await described_api("POST", "/v2/tasks", 201, json={"type": "import", "input": fetched})
    await described_api("POST", "/v2/tasks", 400, json={})
    for name in ("import", "stores", "usage"):
        await described_api("GET", f"/v2/info/{name}", 200)
    await described_api("GET", "/v2/info/stores/detail", 200, user="root")
    await described_api("GET", "/v2/info/stores/detail", 403)


async def exercise_cache(described_api: DescribedApi) -> None:
    """The cache, which has nothing: no other zone has data."""
    image = (await described_api("POST", "/v2/images", 201, json=FORMATS))["id"]
    for method, path, status in (
        ("GET", "/v2/cache", 200), ("DELETE", "/v2/cache", 204), ("POST", "/v2/cache/clean", 200),
        ("POST", "/v2/cache/prune", 200), ("DELETE", f"/v2/cache/{image}", 204), ("PUT", f"/v2/cache/{image}", 400),
        ("GET", f"/v2/cache/nodes/{image}", 409),
    ):  # fmt: skip
        await described_api(method, path, status, user="root")
        await described_api(method, path, 403)


async def exercise_v1(described_api: DescribedApi) -> None:
    """Every operation of v1."""
    meta = {"x-image-meta-name": "x", "x-image-meta-disk_format": "raw", "x-image-meta-container_format": "bare"}
    made = (await described_api("POST", "/v1/images", 201, data=b"abcdef", headers={**DATA, **meta}))["image"]
    path = f"/v1/images/{made['id']}"
    await described_api("HEAD", path, 200)
    assert await described_api("GET", path, 200) == b"abcdef"
    assert await described_api("GET", path, 206, headers={"Range": "bytes=-2"}) == b"ef"
    await described_api("PUT", path, 200, headers={"x-image-meta-name": "y"})
    for listed in ("/v1/", "/v1/images", "/v1/images/detail"):
        assert (await described_api("GET", f"{listed}?limit=1&property-a=b&sort_key=name", 200))["images"] == []
        assert (await described_api("GET", f"{listed}?limit=1", 200))["images"]
    await described_api("PUT", f"{path}/members", 204, json={"memberships": [{"member_id": "p2", "can_share": True}]})
    await described_api("PUT", f"{path}/members/other", 204, json={"member": {"can_share": True}})
    await described_api("GET", f"{path}/members", 200)
    assert (await described_api("GET", "/v1/shared-images/other", 200, user="bob"))["shared_images"]
    await described_api("DELETE", f"{path}/members/other", 204)
    await described_api("DELETE", path, 200)
    await described_api("GET", path, 404)


async def exercise_descriptions(described_api: DescribedApi) -> None:
    """What is asked before and beside the images."""
    await described_api("GET", "/", 300, user=None)
    for path in ("/versions", "/healthcheck", "/metrics", "/zonegw/v1/status", "/zonegw/v1/openapi.json"):
        await described_api("GET", path, 200, user=None)
    for method in ("HEAD", "OPTIONS"):
        await described_api(method, "/", 300, user=None)
        for path in ("/versions", "/healthcheck"):
            await described_api(method, path, 200, user=None)
    for path in ("/metrics", "/zonegw/v1/status"):
        await described_api("HEAD", path, 200, user=None)
    for path in ("/livez", "/readyz?verbose"):
        await described_api("GET", path, 200, user=None)
    await described_api("GET", "/v2", 302, user=None)
    for path, status in (("/console", 302), ("/console/", 200), ("/console/main.js", 200), ("/console/none", 404)):
        await described_api("GET", path, status, user=None)
    for user in ("alice", "root"):
        await described_api("GET", "/zonegw/v1/overview", 200, user=user)
    for name in (*images_schema.SCHEMAS, *METADEF_SCHEMAS):
        await described_api("GET", f"/v2/schemas/{name.replace('/', '%2F')}", 200)


async def exercise_parked(described_api: DescribedApi) -> None:
    """A write that is retried, and one that is discarded."""
    zone = described_api.zone
    for action in ("retry", "discard"):
        await parked_create(zone, "parked")
        (row,) = (await described_api("GET", "/zonegw/v1/parked?limit=5", 200, user="root"))["parked"]
        review = await described_api("GET", f"/zonegw/v1/parked/{row['position']}", 200, user="root")
        path = f"/zonegw/v1/parked/{row['position']}/{action}"
        await described_api("POST", path, 403, json={})
        done = await described_api("POST", path, 200, json={"digest": review[action]["digest"]}, user="root")
        await described_api("GET", f"/zonegw/v1/parked/{done['first']}/outcome?last={done['last']}", 200, user="root")
        await described_api("POST", path, 404, json={}, user="root")


async def exercise_drills(described_api: DescribedApi) -> None:
    zone, path = described_api.zone, "/zonegw/v1/drills"
    backup = await zone.create_active(b"disk", image_type="backup", instance_uuid="web")
    await zone.drained()
    drill = {"backup": backup["id"], "failure": None}
    await described_api("POST", path, 403, json=drill)
    await described_api("POST", path, 204, json=drill, user="root")
    lease = "/zonegw/v1/restore-leases/run"
    await described_api("PUT", lease, 403, json={"projects": []})
    await described_api("PUT", lease, 400, json={"projects": "shop"}, user="root")
    await described_api("PUT", lease, 200, json={"projects": []}, user="root")
    await described_api("DELETE", lease, 403)
    await described_api("DELETE", lease, 204, user="root")
    await described_api("GET", "/zonegw/v1/backups", 200, user="root")
    for action, status in (("place", 200), ("release", 204)):
        hold = f"/zonegw/v1/holds/restore-fra/{action}"
        await described_api("POST", hold, 403, json={"images": []})
        await described_api("POST", hold, 400, json={"images": "all"}, user="root")
        await described_api("POST", hold, status, json={"images": [backup["id"]]}, user="root")
        await described_api("GET", "/zonegw/v1/backups?held=true", 200, user="root")
    await described_api("GET", f"/zonegw/v1/backups/{backup['id']}/clones", 404)
    await described_api("GET", f"/zonegw/v1/backups/{backup['id']}/clones", 200, user="root")
    await described_api("GET", "/zonegw/v1/deleted-points?project=demo&server=web", 200, user="root")
    await described_api("GET", "/zonegw/v1/backups?after=x", 400, user="root")
    for result, status in (("failed", 200), ("good", 400)):
        body = {"findings": [finding("web", result, selection="")], "run": "ended"}
        await described_api("POST", "/zonegw/v1/findings", status, json=body, user="root")
    await described_api("GET", "/zonegw/v1/findings?after=a", 200, user="root")
    await described_api("GET", "/zonegw/v1/zones/ams", 200, user="root")
    await described_api("POST", f"/zonegw/v1/backups/{backup['id']}/lend", 404, user="root")
    volume = await zone.create(**FORMATS, name="db", server_disk_bytes=stated_size(1, "db"))
    refused_size = f"/zonegw/v1/backups/{volume['id']}/refused-size"
    await described_api("GET", refused_size, 404, user="root")
    await described_api("PUT", f"{volume['self']}/file", 400, data=b"disk", headers={"Content-Type": OCTETS})
    await described_api("GET", refused_size, 404)
    await described_api("GET", refused_size, 200, user="root")


async def exercise_metadefs(described_api: DescribedApi) -> None:
    """Every operation on metadata definitions."""
    root, namespaces = {"user": "root"}, "/v2/metadefs/namespaces"
    schema = {"title": "T", "type": "string"}
    body = {
        "namespace": "n", "visibility": "public", "properties": {"p": schema}, "tags": [{"name": "t"}],
        "objects": [{"name": "o", "properties": {"q": schema}}],
        "resource_type_associations": [{"name": "OS::Nova::Flavor", "prefix": "hw:"}],
    }  # fmt: skip
    await described_api("POST", namespaces, 201, json=body, **root)
    await described_api("POST", namespaces, 409, json=body, **root)
    await described_api("POST", namespaces, 403, json=body)
    await described_api("GET", f"{namespaces}?limit=1&resource_types=OS::Nova::Flavor", 200)
    path = f"{namespaces}/n"
    await described_api("GET", f"{path}?resource_type=OS::Nova::Flavor", 200)
    await described_api("PUT", path, 200, json={"namespace": "n", "visibility": "public"}, **root)
    await described_api("GET", "/v2/metadefs/resource_types", 200)
    await described_api("POST", f"{path}/resource_types", 201, json={"name": "OS::Nova::Server"}, **root)
    await described_api("GET", f"{path}/resource_types", 200)
    await described_api("DELETE", f"{path}/resource_types/OS::Nova::Server", 204, **root)
    for part, one in (("objects", {"name": "x"}), ("properties", {"name": "x", **schema}), ("tags", {"name": "x"})):
        await described_api("POST", f"{path}/{part}", 201, json={"tags": [one]} if part == "tags" else one, **root)
        await described_api("GET", f"{path}/{part}", 200)
        await described_api("GET", f"{path}/{part}/x", 200)
        await described_api("PUT", f"{path}/{part}/x", 200, json={**one, "name": "y"}, **root)
        await described_api("POST", f"{path}/{part}/z", 201 if part == "tags" else 400, **root)
        await described_api("DELETE", f"{path}/{part}/y", 204, **root)
        await described_api("DELETE", f"{path}/{part}", 204, **root)
    await described_api("DELETE", path, 204, **root)
    await described_api("GET", path, 404)


@pytest.mark.release
async def test_answers_are_as_documented_and_every_operation_was_asked(described_api: DescribedApi) -> None:
    await exercise_v2(described_api)
    await exercise_imports(described_api)
    await exercise_cache(described_api)
    await exercise_v1(described_api)
    await exercise_descriptions(described_api)
    await exercise_metadefs(described_api)
    await exercise_parked(described_api)
    await exercise_drills(described_api)
    await described_api("PUT", "/v2/images", 405)
    await described_api("POST", "/metrics", 405)
    await described_api("GET", "/v2/nothing", 404)
    asked = {(method, path) for method, path, status in described_api.seen if status < 400}
    # The gateway alone has no second store to take a copy from, and no other zone whose data it could cache.
    refused = {("DELETE", "/v2/stores/{store}/{id}"), ("PUT", "/v2/cache/{id}"), ("GET", "/v2/cache/nodes/{id}")}
    refused.add(("POST", "/zonegw/v1/backups/{image}/lend"))  # and no kept copy
    assert set(operations()) - asked == refused


class AuditedApi(DescribedApi):
    """Sends each write twice, and collects the routes that the log shows as changes."""

    def __init__(self, zone: Zone, outcomes: Outcomes) -> None:
        super().__init__(zone)
        self._outcomes = outcomes
        self.changed: set[str] = set()
        self.changed_again: set[str] = set()

    async def __call__(self, method: str, path: str, expected: int, **options: Any) -> Any:
        result = await super().__call__(method, path, expected, **options)
        if method in WRITES:
            route = f"{method} {self._template(path.partition('?')[0])}"
            if await self._outcomes.take(method) == "changed":
                self.changed.add(route)
            await self.zone.status(method, path, **options)
            if await self._outcomes.take(method) == "changed":
                self.changed_again.add(route)
        return result


async def test_the_log_shows_a_write_as_a_change_only_if_it_was_one(described_api: DescribedApi) -> None:
    zone = described_api.zone
    with outcomes_of("images") as outcomes:
        audited = AuditedApi(zone, outcomes)
        for exercise in (
            exercise_v2,
            exercise_imports,
            exercise_cache,
            exercise_v1,
            exercise_metadefs,
            exercise_drills,
        ):
            await exercise(audited)
        await exercise_parked(audited)
        image = await zone.create()
        assert await zone.patch(image) == 200
        assert await outcomes.take("PATCH") == "unchanged"
        writes = {f"{method} {path}" for method, path in operations() if method in WRITES}
        for method, path in map(str.split, writes):
            without_version = re.sub(r"^/v\d", "", path)
            for verb, target in ((method, path), (method, without_version), ("OPTIONS", path)):
                await zone.status(verb, re.sub(r"\{\w+\}", image["id"], target), user=None, allow_redirects=False)
                assert await outcomes.take(verb) in ("refused", "read"), (verb, target)
    # A gateway alone has nothing to cache, no second store and no retained copy.
    of_cache = {route for route in writes if "/v2/cache" in route}
    assert writes - audited.changed == {
        *of_cache,
        "DELETE /v2/stores/{store}/{id}",
        "POST /zonegw/v1/backups/{image}/lend",
    }
    # Each of these makes another resource, or a version with a later time.
    namespace = "/v2/metadefs/namespaces/{namespace}"
    assert audited.changed_again == {
        "POST /v1/images", "POST /v2/images", "POST /v2/tasks", "PATCH /v2/images/{id}",
        "PUT /v2/images/{id}/members/{member}", f"PUT {namespace}", f"POST {namespace}/{{part}}",
        f"DELETE {namespace}/{{part}}", "POST /zonegw/v1/drills", "POST /zonegw/v1/findings",
        "PUT /zonegw/v1/restore-leases/{run}",
    }  # fmt: skip
