"""The OpenAPI document against the code and against the answers of a running registry.

Schemas are closed for the comparison: a field that an answer has and the document doesn't is a failure too, although
clients must ignore what they don't know.
"""

from __future__ import annotations

import ast
import asyncio
import json
import re
from collections.abc import AsyncIterator, Iterable, Mapping
from pathlib import Path
from typing import Any
from uuid import uuid4

import msgspec
import pytest
from aiohttp import web
from jsonschema import ValidationError

from raftreg import errors
from raftreg.api import (
    app,
    images,
)
from raftreg.console import page
from raftreg.credentials.certificates import load_authority
from raftreg.credentials.revocations import Revocation
from raftreg.model.level_schedule import Schedule
from raftreg.protocol import feed_filter, wire
from raftreg.state.encoding import tables
from raftreg.state.images import listing
from raftreg.state.validators import definitions, image_rules
from raftreg.state.validators.fields import _ACTOR
from raftreg.state.validators.image_rules import (
    ATTRIBUTES,
    CONTAINER_FORMATS,
    DISK_FORMATS,
    LOCATION_STATUSES,
    MEMBER_STATUSES,
    VISIBILITIES,
)
from tests.harness.registry import Answer, Http, Registry, registry
from tests.harness.registry_api.checked_http import (
    DOCUMENT,
    OPENAPI,
    CheckedHttp,
    check,
    check_headers,
    operations,
    parameters,
    resolved,
)
from tests.harness.registry_api.requests import BAD, SESSION, UUID, image, session
from tests.harness.restoring import restorable
from tests.harness.server_backups import finding
from tests.harness.write_outcomes import WRITES, Outcomes, outcomes_of

pytestmark = pytest.mark.slow

SOURCES = Path(app.__file__).parents[1]
NEVER_SENT = {
    # General classes of the tree, what clients say themselves, and what the API never asks for.
    "error", "gone", "indefinite", "not_found", "unreachable", "ids_went_back", "epoch_passed", "level_skipped",
}  # fmt: skip


# -- the document by itself ---------------------------------------------------------------------------------------


def test_the_document_is_openapi_3_1_and_every_reference_leads_somewhere() -> None:
    assert re.fullmatch(r"3\.1\.\d+", DOCUMENT["openapi"])
    assert {"title", "version"} <= set(DOCUMENT["info"])
    # The certificate is named as a requirement; a wrong method belongs to no operation.
    unnamed = {"#/components/securitySchemes/certificate", "#/components/responses/MethodNotAllowed"}
    assert OPENAPI.unused_components() == unnamed


def test_every_schema_is_json_schema() -> None:
    OPENAPI.check_schemas()


def test_every_operation_is_named_once_and_says_what_it_does_and_answers() -> None:
    OPENAPI.check_operations()
    for operation in operations().values():
        for status, response in operation["responses"].items():
            assert re.fullmatch(r"101|[2-5]\d\d", status)
            assert resolved(response)["description"]


def test_every_body_comes_in_json_and_msgpack_and_every_answer_says_which_state_it_is_from() -> None:
    only_one = {f"{wire.PREFIX}/openapi.json": {wire.JSON}, f"{wire.PREFIX}/changes": {wire.NDJSON, wire.MSGPACK}}
    for (method, path), operation in operations().items():
        if path in ("/metrics", "/livez", "/readyz", *page.ROUTES) or method == "HEAD":
            continue
        for status, response in operation["responses"].items():
            if status == "101":  # a WebSocket
                continue
            answer = resolved(response)
            kinds = only_one.get(path, {wire.JSON, wire.MSGPACK}) if status == "200" else {wire.JSON, wire.MSGPACK}
            assert set(answer["content"]) == kinds, (method, path, status)
            assert len({json.dumps(content) for content in answer["content"].values()}) == 1
            assert set(answer["headers"]) >= STATE_HEADERS, (method, path, status)
        if "requestBody" in operation:
            assert set(operation["requestBody"]["content"]) == {wire.JSON, wire.MSGPACK}


STATE_HEADERS = {
    wire.HEADER_CLUSTER, wire.HEADER_PEER, wire.HEADER_EPOCH, wire.HEADER_REVISION, wire.HEADER_APPLIED,
    wire.HEADER_LEADER, wire.HEADER_STALENESS,
}  # fmt: skip


# -- the document and the code ------------------------------------------------------------------------------------


async def test_every_route_is_documented_and_nothing_else(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    built: list[web.Application] = []
    build = app.build_app

    def keeping(context: Any, **services: Any) -> web.Application:
        built.append(build(context, **services))
        return built[-1]

    monkeypatch.setattr(app, "build_app", keeping)
    async with registry(tmp_path):
        routes = {(route.method, route.resource.canonical) for route in built[0].router.routes() if route.resource}
    assert routes == set(operations())


def string_constants(kinds: Mapping[str, int | str]) -> set[str]:
    """The string constants that the registry's sources pass to these functions, by position or keyword."""
    found = set()
    for file in SOURCES.rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            if not isinstance(node, ast.Call):
                continue
            name = node.func.id if isinstance(node.func, ast.Name) else getattr(node.func, "attr", "")
            where = kinds.get(name, kinds.get("*"))
            given = [keyword.value for keyword in node.keywords if keyword.arg == where]
            if isinstance(where, int) and len(node.args) > where:
                given = [node.args[where]]
            found |= {part.value for part in given if isinstance(part, ast.Constant) and isinstance(part.value, str)}
    return found


def class_codes() -> set[str]:
    """The `code` of every error class, including those outside of the errors module."""

    def below(kind: type[errors.RegistryError]) -> set[str]:
        return {kind.code}.union(*(below(child) for child in kind.__subclasses__()))

    return below(errors.RegistryError)


def test_every_error_code_is_documented_and_no_other() -> None:
    raised = class_codes() | string_constants({"*": "code", "Refused": 0})
    assert raised >= NEVER_SENT
    assert set(enum("ErrorCode")) == raised - NEVER_SENT


def enum(name: str) -> list[str]:
    return [value for value in DOCUMENT["components"]["schemas"][name]["enum"] if value is not None]


def properties(name: str) -> dict[str, Any]:
    found: dict[str, Any] = DOCUMENT["components"]["schemas"][name]["properties"]
    return found


@pytest.mark.release
def test_enumerations_are_those_of_the_code() -> None:
    assert tuple(enum("Visibility")) == VISIBILITIES
    assert tuple(enum("ImageStatus")) == image_rules.IMPORTED_STATUSES
    assert set(enum("DiskFormat")) == DISK_FORMATS
    assert set(enum("ContainerFormat")) == CONTAINER_FORMATS
    assert set(enum("LocationStatus")) == LOCATION_STATUSES
    assert tuple(enum("MemberStatus")) == MEMBER_STATUSES
    assert tuple(properties("BatchOperation")["op"]["enum"]) == images._BATCH_OPS
    assert set(enum("ChangeKind")) == set(feed_filter.KINDS) == string_constants({"record": 0})
    sort = DOCUMENT["components"]["parameters"]["Sort"]["schema"]["pattern"]
    assert set(re.findall(r"[a-z_]{4,}", sort.partition(":")[0])) == set(listing.SORT_KEYS)


@pytest.mark.parametrize(
    ("schema", "fields"),
    [
        ("Attributes", ATTRIBUTES),
        ("Location", image_rules._LOCATION),
        ("Actor", _ACTOR),
        ("MemberChange", image_rules._MEMBER),
        ("Definition", definitions._DEFINITION),
    ],
)
def test_the_fields_of_a_request_are_those_that_the_api_takes(schema: str, fields: Iterable[str]) -> None:
    assert set(properties(schema)) == set(fields)


def test_the_parameters_of_a_list_are_those_that_the_api_takes() -> None:
    assert set(parameters("GET", f"{wire.PREFIX}/images")) == {*images._LIST_PARAMETERS, "properties"}


# -- the document and real answers --------------------------------------------------------------------------------


@pytest.fixture
async def checked(tmp_path: Path) -> AsyncIterator[CheckedHttp]:
    async with registry(tmp_path) as cluster, cluster.http() as http:
        yield CheckedHttp(http, cluster.directory)


async def exercise(checked: CheckedHttp, accept: str) -> None:
    """Call every operation, for each form of its answer."""
    await checked("PUT", "zones/ams", {"endpoint": "https://x:1", "capabilities": {"arch": "arm64"}}, accept=accept)
    await checked("PUT", "zones/ams/gateways/ams-1", {"endpoint": "https://x:2"}, accept=accept)
    await checked("POST", "zones/ams/heartbeat", {"gateway": "ams-1", "level": tables.FEATURE_LEVEL}, accept=accept)
    await checked("POST", "zones/ams/heartbeat?state=online&every_s=0.5&voters=3", accept=accept)
    relayed = {"zone": "ams", "gateway": "ams-1", "level": tables.FEATURE_LEVEL, "age_s": 0.1}
    await checked("POST", "heartbeats", {"heartbeats": [relayed]}, accept=accept)
    await checked("GET", "directory?known=1.0", accept=accept)
    await checked("GET", "zones?limit=1&after=a", accept=accept)
    await checked("GET", "zones/ams?consistency=bounded&max_staleness=60", accept=accept)
    place = {"zone": "ams", "store": "ams", "key": "k", "size": 3, "md5": "0" * 32, "sha512": "0" * 128}
    attributes = {"name": "x", "status": "active", "size": 3, "checksum": "0" * 32, "disk_format": "raw"}
    whole = {"uuid": UUID, "attributes": attributes, "properties": {"a": "b"}, "tags": ["t"], "locations": [place]}
    key = {"headers": {wire.HEADER_KEY: f"k-{accept}"}}
    for _ in range(2):  # The second answer is a replayed one.
        await checked("POST", "images", {**whole, "home_zone": "ams"}, accept=accept, **key)
    await checked("GET", f"images/{UUID}", accept=accept)
    await checked("PATCH", f"images/{UUID}", {"set": {"name": "y"}, "unset": ["properties.a"]}, accept=accept)
    await checked("PATCH", f"images/{UUID}", {"set_members": {"p2": {"status": "accepted"}}}, accept=accept)
    await checked("GET", "images?member=p2&member_status=accepted&tag=t&tag=t&data_zone=ams", accept=accept)
    await checked("PUT", "projects/p", {"images_max": 0}, accept=accept)
    await checked("GET", "projects/p", accept=accept)
    await checked("GET", "projects?limit=1", accept=accept)
    await checked("POST", "images", {"attributes": {"owner": "p"}}, accept=accept)
    await checked("GET", "images?sort=name:asc&limit=5&owner=nobody", accept=accept)
    await checked("GET", "images?limit=1&lost=true", accept=accept)
    await checked("GET", "bootstrap?limit=1", accept=accept)
    bad = {"op": "delete_image", "image": {"number": 999_999}}
    good = [{"op": "create_image", "attributes": {"name": "z"}}, {"op": "allocate_ids", "count": 2}]
    await checked("POST", "batch", {"operations": [*good, bad]}, accept=accept)
    atomic = {"op": "create_image", "uuid": UUID.replace("a", "b"), "attributes": {}}
    await checked("POST", "batch", {"operations": [atomic], "atomic": True}, accept=accept)
    await checked("POST", "batch", {"operations": [bad], "atomic": True}, accept=accept)
    await checked("DELETE", f"images/{atomic['uuid']}", accept=accept)
    await checked("GET", f"images/{atomic['uuid']}", accept=accept)
    await checked("GET", f"images/{UUID}/history?after=0", accept=accept)
    fates = [{"number": number, "uuid": UUID} for number in (1, 999)]
    await checked("POST", "images/fates?consistency=stale", {"images": fates}, accept=accept)
    await checked("GET", "copy?since=1", accept=accept)
    await checked("POST", "images/by-data", {"keys": ["k", "none"]}, accept=accept)
    await checked("POST", "zones/ams/deletions", {"numbers": [1, 2]}, accept=accept)
    await checked("POST", "ids", {"count": 3}, accept=accept)
    await drain(checked, accept)
    for path in (
        "sessions?limit=1",
        f"sessions/{SESSION}",
        "blocks?limit=1",
        "blocks?gateway=ams-1",
        "status",
        "activity",
        "overview",
        "digest?index=9",
    ):
        await checked("GET", path, accept=accept)
    await checked("POST", "scrub", accept=accept)
    await checked("POST", "leader/transfer", {"to": "a"}, accept=accept)
    place = {"raft": "127.0.0.1:9", "api": "https://127.0.0.1:10"}
    await checked("POST", "voters", {"name": "b", **place}, accept=accept)
    await checked("GET", "voters", accept=accept)
    await checked("PATCH", "voters/b", {**place, "raft": "127.0.0.1:8"}, accept=accept)
    await checked("POST", "voters/b/promote", accept=accept)
    await checked("POST", "voters/a/promote", accept=accept)
    await checked("DELETE", "voters/b", accept=accept)
    await checked("DELETE", "voters/a", accept=accept)
    await checked("PUT", "joins/j", {"sealed": "text"}, accept=accept)
    parts = {"parts": [{"scope": "held_by", "value": "*"}]}
    await checked("POST", "selection", parts, accept=accept)
    await checked("POST", "level/raise", accept=accept)
    await checked("POST", "level/raise", {"level": tables.FEATURE_LEVEL + 1}, accept=accept)
    for held in (True, False):
        await checked("PUT", "level/hold", {"held": held}, accept=accept)
    definition = {"properties": {"p": {"title": "T", "type": "string"}}, "tags": [{"name": "t"}]}
    await checked("PUT", "metadefs/OS::N", {"definition": definition, "base_revision": 0}, accept=accept)
    await checked("PUT", "metadefs/OS::N", {"definition": {}, "base_revision": 1}, accept=accept)
    await checked("GET", "metadefs?limit=1", accept=accept)
    await checked("GET", "metadefs/OS::N", accept=accept)
    await checked("DELETE", "metadefs/OS::N?base_revision=1", accept=accept)
    await checked("DELETE", "metadefs/OS::N", accept=accept)
    await checked("GET", "metadefs/OS::N", accept=accept)
    record = {"uuid": "A" + UUID[1:], "status": "active", "disk_format": "own", "created_at": 1, "updated_at": 1}
    imports = [{"op": "import_image", "image": record, "mark": ""}, {"op": "finish_import"}]
    await checked("POST", "zones/ams/imports", {"operations": imports}, accept=accept)
    await checked("GET", "zones/ams/imports?limit=1", accept=accept)
    await checked("GET", "images?listed_in=ams", accept=accept)
    await checked("PUT", "rules/r", {"rule": {"copies": 2, "keep_s": 5}}, accept=accept)
    await checked("PUT", "rules/r", {"rule": {"to_zones": ["nowhere"]}}, accept=accept)
    at = {"zone": None, "store": "s", "key": f"by rule {accept}"}
    await checked("POST", "images", {"attributes": {"status": "active"}, "locations": [at]}, accept=accept)
    await checked("GET", "rules", accept=accept)
    await checked("GET", "rules/r/missing", accept=accept)
    backup = {
        "attributes": {"status": "active", "size": 1},
        "properties": {"image_type": "backup", "instance_uuid": "web"},
    }
    copies = [{"zone": zone, "store": "s", "key": f"{zone} {accept}", "size": 1} for zone in ("fra", "ams")]
    drilled = UUID[:-2] + f"{len(accept):02}"
    await checked("POST", "images", backup | {"locations": copies, "uuid": drilled}, accept=accept)
    for booted, failure in ((drilled, None), (drilled, "no output"), (drilled, ""), (UUID, None)):
        await checked("POST", "zones/ams/drills", {"backup": booted, "failure": failure}, accept=accept)
    older = {"uuid": UUID[:-2] + "ff", "backup_of": {"server": "web", "project": None}}
    for named in ([{"uuid": drilled}, older], [{}]):
        await checked("POST", "zones/ams/standings", {"copies": named}, accept=accept)
    number = (await checked("GET", f"images/{drilled}", accept=accept)).body["image"]["number"]
    record = {"uuid": drilled, "created_at": 1, "updated_at": 1, "status": "active", "locations": copies[1:]}
    for zone, more in (("ams", {}), ("fra", {}), ("ams", {"op": "retire_zone"})):
        offered = {"image": record, "number": number, "home": None} | more
        await checked("POST", f"zones/{zone}/offers", {"copy": offered}, accept=accept)
    await checked("PATCH", f"images/{drilled}", {"set": {"visibility": "public"}}, accept=accept)
    holdings = {"prefetches": True, "held": [1], "lacking": {"failed": [2]}, "replaced": [2]}
    for zone in ("ams", "fra", "nowhere"):
        prefetched = {"uuid": drilled, "location": copies[1] | {"key": "prefetched"}}
        await checked("POST", f"zones/{zone}/prefetched", prefetched, accept=accept)
        await checked("PUT", f"zones/{zone}/holdings", {"holdings": holdings}, accept=accept)
        await checked("GET", f"distribution?zone={zone}&image={drilled}&image=unknown", accept=accept)
    for result in ("failed", "excluded", "good"):
        await checked(
            "POST", "zones/ams/findings", {"findings": [finding(result, result)], "last_run": 1}, accept=accept
        )
    await checked("GET", "servers?state=excluded&state=no_backup", accept=accept)
    await checked("POST", "forgotten-servers", {"servers": [], "runs_of": "fra"}, accept=accept)
    for path in ("servers?limit=1", "servers?state=good", "servers/web", "servers/db", "zones/ams/kept"):
        await checked("GET", path, accept=accept)
    for owners in (["p"], ["p"], [1]):
        doubts = {"problem": None, "owners": owners, "kept": []}
        await checked("PUT", "zones/ams/doubts", {"doubts": doubts, "verified": {"default": 1}}, accept=accept)
    for ids in (["1f"], ["1f"], [1]):
        await checked("PUT", "zones/ams/places", {"places": {"s": ids}, "others": ["fra"]}, accept=accept)
    await checked("POST", "forgotten-servers", {"servers": [{"server": "web", "project": None}]}, accept=accept)
    await checked("DELETE", "rules/r", accept=accept)
    await checked("GET", "rules/r/missing", accept=accept)
    await checked("GET", "/healthcheck", accept=accept)
    await checked("POST", "renewal", accept=accept)
    revocation = Revocation.make(load_authority(checked.directory), "gateway", "ams-1")
    revoking = msgspec.structs.asdict(revocation) | {"signature": revocation.signature.hex()}
    await checked("POST", "revocations", revoking, accept=accept)
    for query in ("", "?known=0", "?buckets=" + ",".join(map(str, range(256)))):
        await checked("GET", f"revocations{query}", accept=accept)
    await retire(checked, accept)


async def retire(checked: CheckedHttp, accept: str) -> None:
    """Restrict and retire a zone that has the only copy of an image."""
    await checked("POST", "receipts", {"receipts": ["unknown"]}, accept=accept)
    await checked("GET", "certificates", accept=accept)
    await checked("PUT", "zones/lon", {"all_projects": True}, accept=accept)
    await checked("PUT", "zones/lon/restriction", {"projects": ["demo"], "force": True}, accept=accept)
    place = {"zone": "lon", "store": "default", "key": "in-lon"}
    made = await checked("POST", "images", {"attributes": {"status": "active"}, "locations": [place]}, accept=accept)
    assert (await checked("GET", "zones/lon/retirement?new_home=ams&first=1", accept=accept)).body["lost"]
    for new_home in ("nowhere", "ams", "ams", "lon"):
        await checked("POST", "zones/lon/retirement", {"new_home": new_home}, accept=accept)
        await checked("GET", f"zones/lon/retirement?new_home={new_home}", accept=accept)
    assert (await checked("GET", f"images/{made.body['number']}", accept=accept)).body["image"]["lost_with"] == "lon"


async def drain(checked: CheckedHttp, accept: str) -> None:
    """Use a session: a block, an operation, a gap, and sealing."""
    opened = await checked("POST", "sessions", session(), accept=accept)
    block = {"gateway": "ams-1", "session": SESSION, "size": 10, "token": opened.body["token"]}
    await checked("POST", "blocks", block, accept=accept)
    payload = wire.pack({"op": "create_image", "uuid": UUID.replace("a", "c"), "attributes": {}})
    first = {"sequence": 1, "previous_hash": wire.CHAIN_START.hex(), "payload": payload.hex()}
    for sequence in (1, 1, 7):
        operation = {**first, "sequence": sequence}
        drained = {"operations": [operation], "gateway": "ams-1"}
        await checked("POST", f"sessions/{SESSION}/operations", drained, accept=accept)
    await checked("POST", "blocks/seal", {"gateway": "ams-1"}, accept=accept)


async def follow(checked: CheckedHttp) -> None:
    """Read the feed until there was a change of each kind."""
    kinds: set[str] = set()
    url = f"{checked.http.url}{wire.PREFIX}/changes?after=1.0"
    async with asyncio.timeout(20), checked.http.session.get(url) as feed:
        response = operations()["GET", f"{wire.PREFIX}/changes"]["responses"]["200"]
        check_headers(feed.headers, response)
        while not kinds >= {"image", "zone", "session", "block", "project", "metadef", "revocation", "heartbeat"}:
            message = json.loads(await feed.content.readline())
            check(message, response["content"][wire.NDJSON]["schema"])
            kinds.add(message.get("kind", message["type"]))
    checked.seen.add(("GET", f"{wire.PREFIX}/changes", "200"))
    async with checked.http.session.post(url, json={"zone": "ams", "tenants": []}) as answer:
        response = operations()["POST", f"{wire.PREFIX}/changes"]["responses"][str(answer.status)]
        check(json.loads(await answer.content.readline()), response["content"][wire.NDJSON]["schema"])
    checked.seen.add(("POST", f"{wire.PREFIX}/changes", str(answer.status)))


@pytest.mark.parametrize("accept", [wire.JSON, wire.MSGPACK])
async def test_every_answer_of_a_running_registry_is_as_documented(checked: CheckedHttp, accept: str) -> None:
    await exercise(checked, accept)
    await follow(checked)
    await checked("POST", "compact", {"floor": 3}, accept=accept)
    await checked("POST", "compact", {"age_s": 3600}, accept=accept)
    assert (await checked("GET", "changes?after=1.0")).error["code"] == "compacted"
    for path in ("/metrics", "/livez", "/readyz?verbose", "/console/", "/console/main.js", "/console/none"):
        await checked("GET", path)
    async with checked.http.session.head(checked.http.url + "/healthcheck") as head:
        check_headers(head.headers, operations()["HEAD", "/healthcheck"]["responses"]["200"])
        checked.seen.add(("HEAD", "/healthcheck", str(head.status)))
    assert (await checked("GET", "openapi.json")).body == DOCUMENT
    successes = {
        (method, path, status)
        for (method, path), operation in operations().items()
        for status in operation["responses"]
        if status.startswith("2")
    }
    # For the holder of the token only: tests/raftreg/cli/test_voters.py.
    successes.discard(("GET", f"{wire.PREFIX}/joins/{{join}}", "200"))
    successes.discard(("GET", f"{wire.PREFIX}/archive/{{file}}", "200"))  # tests/raftreg/archive
    successes.discard(("POST", f"{wire.PREFIX}/zones/{{zone}}/restriction/recovery", "200"))  # the next test
    successes.discard(("POST", f"{wire.PREFIX}/level/schedule", "200"))  # for peers only: the test after it
    assert successes <= checked.seen, successes - checked.seen


async def test_the_recovery_of_a_restriction_is_as_documented(tmp_path: Path) -> None:
    async with restorable(tmp_path) as site:
        await site.cluster.add_zones("ams")
        await site.restore(await site.save())
        await site.cluster.leader()
        async with site.cluster.http("ams-1") as http:
            assert (
                await CheckedHttp(http, tmp_path)("POST", "zones/fra/restriction/recovery", {"projects": ["demo"]})
            ).status == 200


@pytest.mark.parametrize("accept", [wire.JSON, wire.MSGPACK])
async def test_the_exchange_of_the_level_schedule_is_as_documented(cluster: Registry, accept: str) -> None:
    body = {"schedule": json.loads(msgspec.json.encode(Schedule()))}
    async with cluster.http("a") as http:
        answer = await CheckedHttp(http, cluster.directory)("POST", "level/schedule", body, accept=accept)
    assert answer.status == 200


async def test_every_refusal_of_bad_input_is_as_documented(checked: CheckedHttp) -> None:
    for method, path, data, status, *_ in BAD:
        assert (await checked(method, path, data=data)).status == status, (method, path)
    assert {status for *_, status in checked.seen} >= {"400", "404", "410", "413"}


async def test_what_a_gateway_may_not_do_is_refused_as_documented(tmp_path: Path) -> None:
    async with registry(tmp_path) as cluster, cluster.http("ams-1") as http:
        checked = CheckedHttp(http, cluster.directory)
        for method, path, body in forbidden():
            assert (await checked(method, path, body)).status == 403, (method, path)


def forbidden() -> list[tuple[str, str, Any]]:
    return [
        ("PUT", "zones/fra", {}),
        ("PUT", "zones/ams/gateways/ams-2", {}),
        ("POST", "zones/fra/heartbeat", {}),
        ("POST", "heartbeats", {"heartbeats": []}),
        ("POST", "zones/fra/deletions", {"numbers": [1]}),
        ("POST", "sessions", session("ams-2")),
        ("GET", "sessions", None),
        ("GET", f"sessions/{SESSION}", None),
        ("GET", "blocks", None),
        ("POST", "blocks/seal", {"gateway": "ams-2"}),
        ("POST", "compact", {"floor": 1}),
        ("PUT", "projects/p", {}),
        ("POST", "images", image(home_zone="fra")),
        ("GET", "digest", None),
        ("POST", "scrub", None),
        ("POST", "leader/transfer", {}),
        ("POST", "level/raise", {}),
        ("PUT", "level/hold", {"held": True}),
        ("POST", "level/schedule", {"schedule": {}}),
        ("POST", "receipts", {"receipts": [], "rollback": {"cluster_id": "c", "epoch": 1, "evidence": "none"}}),
        ("POST", "voters", {"name": "b", "raft": "x:1", "api": "https://x:2"}),
        ("DELETE", "voters/a", None),
        ("GET", "joins/j", None),
    ]


async def test_the_check_of_answers_rejects_undocumented_fields_and_values(cluster_answer: Answer) -> None:
    schema = operations()["GET", f"{wire.PREFIX}/images/{{image}}"]["responses"]["200"]["content"][wire.JSON]["schema"]
    check(cluster_answer.body, schema)
    good = cluster_answer.body["image"]
    without = {name: value for name, value in good.items() if name != "tags"}
    for bad in ({**good, "colour": "red"}, {**good, "status": "purple"}, {**good, "number": "7"}, without):
        with pytest.raises(ValidationError):
            check({"image": bad}, schema)


@pytest.fixture
async def cluster_answer(checked: CheckedHttp) -> Answer:
    made = await checked("POST", "images", image())
    return await checked("GET", f"images/{made.body['number']}")


class AuditedHttp(CheckedHttp):
    """Sends each write twice with one idempotency key, and collects the routes that the log shows as changes."""

    def __init__(self, cluster: Registry, http: Http, outcomes: Outcomes) -> None:
        super().__init__(http, cluster.directory)
        self._outcomes = outcomes
        self.changed: set[str] = set()
        self.changed_again: set[str] = set()

    async def __call__(self, method: str, path: str, body: Any = None, **more: Any) -> Answer:
        if method not in WRITES:
            return await super().__call__(method, path, body, **more)
        more.setdefault("headers", {wire.HEADER_KEY: str(uuid4())})
        template = self._template(f"{wire.PREFIX}/{path}".partition("?")[0]) or ""
        answers = []
        for routes in (self.changed, self.changed_again):
            answers.append(await super().__call__(method, path, body, **more))
            if await self._outcomes.take(method) == "changed":
                routes.add(f"{method} {template.removeprefix(wire.PREFIX + '/')}")
        return answers[0]


async def test_the_log_shows_a_write_as_a_change_only_if_it_was_one(tmp_path: Path) -> None:
    async with registry(tmp_path) as cluster, cluster.http() as http:
        with outcomes_of("registry") as outcomes:
            audited = AuditedHttp(cluster, http, outcomes)
            await exercise(audited, wire.JSON)
            await audited("POST", "compact", {"floor": 3})
            imports = [
                {"op": "import_image", "image": {"uuid": str(uuid4()), "created_at": 1, "updated_at": 1}, "mark": ""}
            ]
            for method, path, body in (
                ("PUT", "rules/dry", {"rule": {"copies": 2}, "dry_run": True}),
                ("POST", "zones/ams/imports", {"operations": imports, "dry_run": True}),
                ("POST", "compact", {"floor": 3}),
            ):
                assert (await http(method, path, body)).status == 200
                assert await outcomes.take(method) == "unchanged", path
    writes = {f"{method} {path.removeprefix(wire.PREFIX + '/')}" for method, path in operations() if method in WRITES}
    only_reading = {
        "changes", "heartbeats", "images/by-data", "images/fates", "level/schedule", "receipts", "selection",
        "zones/{zone}/heartbeat", "zones/{zone}/standings",
    }  # fmt: skip
    nothing_to_do = {
        "leader/transfer", "level/raise", "zones/{zone}/deletions", "zones/{zone}/offers",
        "zones/{zone}/restriction/recovery",
    }  # fmt: skip
    assert writes - audited.changed == {f"POST {path}" for path in only_reading | nothing_to_do}
    # These take no idempotency key, and act again.
    assert audited.changed_again == {"POST renewal", "POST scrub", "PUT joins/{join}", "PUT level/hold"}
