"""The forms of the registry's routes, where its OpenAPI document does not yield the costliest ordinary one."""

from __future__ import annotations

from string import Template
from typing import Any

from chaos.checkout import ROOT
from chaos.cluster.wiring import OPERATOR
from ops.bench.load import new_uuid
from ops.bench.routes import catalogue
from ops.bench.routes.catalogue import BACKUP, PROJECT, SERVER, ZONES, Fields
from ops.bench.routes.forms import Api, Entry, Form, Untimed, Use, Values, refused
from raftreg.api import rights
from raftreg.model.feature_levels import FEATURE_LEVEL
from raftreg.state.encoding.tables import hash16, pack

PROGRAM = "raftreg"
CLIENT = "bench"
LIGHT_CALLER = "light"
RESTRICTED_ZONE = "edge"
RULE = "offsite"
NAMESPACE = "OS::Bench"
SESSION = "00000000-0000-4000-8000-000000000001"
# The most items that a request may have.
_ITEMS = 512
_DRAINED = 256
_FINDINGS = 200
_ZONE = ZONES[0]
_FIRST_BACKUP = catalogue.FIRST_BACKUP + 1
_FAILED = b'"error":'
_NO_HASH = bytes(16)
_RULE = {"from_zones": [_ZONE], "to_zones": [ZONES[1]]}
_NEW_IMAGE = {
    "attributes": {name: BACKUP["attributes"][name] for name in ("name", "disk_format", "container_format")}
    | {"owner": "writer"},
    "properties": BACKUP["properties"] | {"instance_uuid": "$new"},
    "home_zone": ZONES[2],
}
_DEFINITION = {"properties": {f"hw_{number}": {"title": "A property", "type": "string"} for number in range(50)}}
_NEW = {"image": "$new"}
# In a flood, each client is the gateway of another zone.
_OWN_ZONE = {"zone": "site-$client"}
_OPENED = ("registerZone", "openSession")
_OWN_SESSION = {"gateway": "gateway-$client", "session": "$new"}
_NEW_NAMESPACE = {"namespace": "bench-$new"}
_GATEWAY = {"gateway": "furnished", "level": FEATURE_LEVEL}
_HOLDINGS = {"prefetches": True, "held": [*range(1, catalogue.BASE_IMAGES)], "lacking": {}, "replaced": []}
_NO_VOTER = {"voter": "nobody"}
_RESTRICTED = {"zone": RESTRICTED_ZONE}
_PROJECTS = [catalogue.project(number) for number in range(50)]


def _images(values: Values, *fields: str) -> list[dict[str, Any]]:
    return [{name: image[name] for name in fields} for image in values["images"][:_ITEMS]]


def _data_keys(values: Values) -> dict[str, Any]:
    return {"keys": [image["locations"][0]["key"] for image in _images(values, "locations")]}


def _opening(zone: str, gateway: str, session: str) -> dict[str, Any]:
    unused = {"highest_sequence": 0, "acked_sequence": 0, "acked_hash": _NO_HASH.hex()}
    return {"gateway": gateway, "zone": zone, "session": session, **unused}


def _pending_writes(values: Values) -> dict[str, Any]:
    """Return a full request of a gateway's drain: creates, with the numbers of the block that begins at `first`."""
    operations = []
    previous = _NO_HASH
    zone = Template(_OWN_ZONE["zone"]).substitute(values)
    for sequence in range(1, _DRAINED + 1):
        image = {"uuid": new_uuid().decode(), "number": values["first"] + sequence - 1, "home_zone": zone}
        properties = BACKUP["properties"] | {"instance_uuid": image["uuid"]}
        payload = pack({"op": "create_image", **_NEW_IMAGE, **image, "properties": properties})
        operations.append({"sequence": sequence, "previous_hash": previous.hex(), "payload": payload.hex()})
        previous = hash16(previous + payload)
    return {"gateway": _OWN_SESSION["gateway"], "operations": operations}


def _record(fields: Fields) -> Fields:
    """Return an image as a zone describes it in an import or an offer."""
    locations = [location | {"zone": _ZONE} for location in fields["locations"]]
    times = {"created_at": 1, "updated_at": 1}
    return {
        "uuid": fields["uuid"],
        "properties": fields["properties"],
        "locations": locations,
        **fields["attributes"],
        **times,
    }


def _imports() -> Fields:
    images = (catalogue.backup_image(-1000 - number) for number in range(_DRAINED))
    operations = [{"op": "import_image", "image": _record(image), "mark": "first"} for image in images]
    return {"operations": operations, "dry_run": True}


_ENTRIES: dict[str, Entry] = {
    "listImages": (
        Form("a full page"),
        Form("a page of large images", query="visibility=community&limit=$page"),
        Form("by property", query=f"properties.instance_uuid={SERVER}"),
        Form("by checksum", query=f"checksum={BACKUP['attributes']['checksum']}"),
        Form("by format, sorted by size", query="disk_format=qcow2&sort=size:desc&limit=$page"),
        Form("lost images", query="lost=true"),
    ),
    "createImage": Form(body={"uuid": "$new", **_NEW_IMAGE}),
    "fatesOfImages": Form(body=lambda values: {"images": _images(values, "number", "uuid")}),
    "imagesWithData": Form(body=_data_keys),
    "updateImage": Form(body={"set": {"properties.updated": "$new"}}),
    "deleteImage": Form(path=_NEW, after=("createImage",)),
    "batch": Form(body={"operations": [{"op": "create_image", **_NEW_IMAGE}] * _ITEMS}, failure=_FAILED),
    "allocateIds": Form(body={"count": 1}),
    "grantBlock": Form(
        body=lambda values: {**_OWN_SESSION, "size": _DRAINED, "token": values["token"]}, after=_OPENED,
        keeps=lambda response: {"first": response["first"]},
    ),
    "sealBlocks": Form(body=_OWN_SESSION, after=(*_OPENED, "grantBlock")),
    "listServers": (Form("all"), Form("by state", query="state=safe&limit=$page")),
    "forgetServers": Form("of unknown servers", body={"servers": [{"server": "$new", "project": PROJECT}]}),
    "setDoubts": Form(body={"doubts": {"problem": None, "owners": [], "kept": []}}),
    "copyStandings": Form(body=lambda values: {"copies": _images(values, "uuid", "number", "created_at")}),
    "offerCopy": Form(
        "of a known copy", body={"copy": {"image": _record(BACKUP), "number": _FIRST_BACKUP, "home": _ZONE}}
    ),
    "recordDrill": Form(body={"backup": BACKUP["uuid"], "failure": None}),
    "reportServers": Form(body={"findings": catalogue.findings(_FINDINGS)}),
    "setPrefetched": Form(body={"uuid": catalogue.BASE_IMAGE["uuid"], "location": None}),
    "reportHoldings": Form(body={"holdings": _HOLDINGS}),
    "setPlaces": Form(body={"places": {"default": ["$new"]}}),
    "replaceRule": (
        Form("an unchanged rule", body={"rule": _RULE}),
        Form("dry run", path={"rule": "tagged"}, body={"rule": {"tags": ["stable"], "copies": 2}, "dry_run": True}),
    ),
    "deleteRule": Form("of an unknown rule", path={"rule": "unknown"}),
    "replaceMetadef": Form(path=_NEW_NAMESPACE, body={"definition": _DEFINITION}),
    "deleteMetadef": Form(path=_NEW_NAMESPACE, after=("replaceMetadef",)),
    "relayHeartbeats": Form(body={"heartbeats": [{"zone": _ZONE, **_GATEWAY, "age_s": 0}]}),
    "registerZone": Form(path=_OWN_ZONE, body={"all_projects": True}),
    "registerGateway": Form(path=_OWN_ZONE | _OWN_SESSION, after=("registerZone",)),
    "heartbeat": Form(body=_GATEWAY),
    "openHeartbeats": Untimed("it opens a WebSocket, whose messages are those of the POST"),
    "confirmDeletions": Form("of live images", body={"numbers": [*range(1, _ITEMS + 1)]}),
    "importImages": Form("dry run", body=_imports(), failure=_FAILED),
    "retireZone": refused(
        404, "other routes need the zone; the GET is its dry run", path={"zone": "none"}, body={"new_home": ZONES[1]}
    ),
    "restrictZone": Form(path=_RESTRICTED, body={"projects": _PROJECTS, "force": True}),
    "recoverRestriction": refused(403, "it needs a restored registry", path=_RESTRICTED, body={"projects": _PROJECTS}),
    "setQuota": Form(body={"images_max": 1_000_000}),
    "openSession": Form(
        body=_opening(**_OWN_ZONE, **_OWN_SESSION), after=("registerZone",),
        keeps=lambda response: {"token": response["token"]},
    ),
    "drain": Form(path=_OWN_SESSION, body=_pending_writes, failure=_FAILED, after=(*_OPENED, "grantBlock")),
    "followChanges": Form("the last 1,000 changes", query="after=$cursor", last="$last"),
    "followForZone": Form(
        "the last 1,000 changes", query="after=$cursor", last="$last",
        body=lambda values: {"zone": _ZONE, "tenants": [*_PROJECTS, values["images"][0]["owner"]]},
    ),
    "bootstrap": (Form("all images"), Form("one project", query=f"tenant={PROJECT}&limit=$page")),
    "selection": Form(body={"parts": [{"scope": "owner", "value": project} for project in _PROJECTS]}),
    "revokeCertificates": refused(
        400, "it needs the authority's signature",
        body={"role": "client", "name": "nobody", "issued_until": 1, "signature": "00"}
    ),
    "compactChanges": Form("of no changes: other routes need them", body={"floor": 1}),
    "transferLeadership": refused(503, "there is one voter"),
    "addVoter": Untimed("it would change the voters, and needs a further machine"),
    "moveVoter": Untimed("it would make the only voter unreachable"),
    "removeVoter": refused(404, "it would remove the only voter", path=_NO_VOTER),
    "promoteVoter": refused(404, "there is no learner", path=_NO_VOTER),
    "keepInvitation": Form(path={"join": "invited"}, body={"sealed": "00" * 4096}),
    "fetchInvitation": refused(403, "it needs an invitation's certificate", path={"join": "invited"}),
    "holdLevel": Form(body={"held": False}),
    "exchangeLevelSchedule": refused(403, "only peers may send it", body={"schedule": {}}),
    "presentReceipts": refused(403, "only gateways and peers have receipts", body={"receipts": []}, caller=CLIENT),
    "consoleFile": Form(path={"file": "registry.js"}),
    "readArchiveFile": refused(404, "a new registry has no archive", path={"file": "0" * 64}),
}  # fmt: skip


def _caller(route: str) -> str:
    """Return the certificate that usually sends a route: a client's where that may, since operators have priority."""
    roles = rights.ROUTES.get(route.replace("HEAD ", "GET "), {})
    return CLIENT if any(role.startswith("client") for role in roles) else OPERATOR


API = Api(
    PROGRAM,
    ROOT / "raftreg" / "api" / "openapi.json",
    {
        "image": BACKUP["uuid"], "server": SERVER, "zone": _ZONE, "new_home": ZONES[1], "project": PROJECT,
        "rule": RULE, "namespace": NAMESPACE, "session": SESSION,
    },
    _ENTRIES,
    _caller,
)  # fmt: skip


def furnishing() -> list[Use]:
    """Return the requests that create what the usual names refer to, beside the images."""
    uses = API.uses()
    return [
        API.use("openSession", Form(body=_opening(_ZONE, "furnished", SESSION))),
        API.use("replaceMetadef", Form(body={"definition": _DEFINITION})),
        *(uses[name][0] for name in ("replaceRule", "reportServers", "restrictZone")),
    ]


def light() -> Use:
    """Return the light caller's read."""
    return API.use("showImage", Form(caller=LIGHT_CALLER))


def light_write() -> Use:
    """Return the light caller's request in a flood. An ID needs several loop iterations, so it waits longest."""
    return API.use("allocateIds", Form(body={"count": 1}, caller=LIGHT_CALLER))


def cheapest() -> Use:
    """Return the cheapest request that has no priority."""
    return API.use("showImage", Form())
