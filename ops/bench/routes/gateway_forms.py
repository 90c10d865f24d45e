"""The forms of the gateway's routes, where its OpenAPI document does not yield the costliest ordinary one."""

from __future__ import annotations

from typing import Any

from chaos.checkout import ROOT
from ops.bench.client_lists import CLIENT_LISTS
from ops.bench.images_api import ZONE
from ops.bench.routes import catalogue
from ops.bench.routes.catalogue import BACKUP, PROJECT, SERVER
from ops.bench.routes.forms import Api, Entry, Form, Use, Values, refused
from ops.bench.routes.registry_forms import NAMESPACE

PROGRAM = "zonegw"
# The callers. A project's ID stands for one of its members.
ADMIN = "admin"
SERVICE = "service"
LIGHT_CALLER = "light"
PROJECTS = "each client a member of another project"
_HELD = 99
_FINDINGS = [found | {"selection": "all"} for found in catalogue.findings(200)]
_DATA = bytes(range(256)) * 4096
_IMAGE = {"id": "$new", "name": "snapshot", "disk_format": "raw", "container_format": "bare", "visibility": "shared"}
_PROPERTIES = {name: value for name, value in BACKUP["properties"].items() if name.startswith(("hw_", "os_"))}
_NEW = {"id": "$new"}
_CREATED = ("createImage",)
_UPLOADED = (*_CREATED, "uploadImage")
_SHARED = (*_CREATED, "addMember")
_ELSEWHERE = {"id": BACKUP["uuid"]}
_NEW_NAMESPACE = {"namespace": "bench-$new"}
_DEFINED = ("createNamespace",)
_OBJECT = {"name": "object", "description": "$new"}
_DEFINITIONS = {
    "properties": {f"hw_{number}": {"title": "A property", "type": "string"} for number in range(50)},
    "objects": [{"name": "first"}],
    "resource_type_associations": [{"name": "OS::Glance::Image"}],
}
_MEMBERSHIPS = [{"member_id": catalogue.project(number)} for number in range(50)]
_FIRST = {**_NEW_NAMESPACE, "name": "first"}
_NOT_PARKED = {"position": "1"}
_COMMUNITY = "visibility=community&limit=$page"
_V1_LISTS = (
    Form("a full page", query="is_public=none&limit=$page"),
    Form("by property", query=f"is_public=none&property-instance_uuid={SERVER}&limit=$page"),
    Form("a member's, sorted by ID", query="sort_key=id&limit=$page", caller=PROJECT),
)


def _on_new(after: tuple[str, ...], **form: Any) -> Form:
    """Return the form of a request to an image that the operations `after` have made for it."""
    return Form(path=_NEW, after=after, **form)


def _on_new_v1(*after: str, **form: Any) -> Form:
    return Form(path={"id": "$number"}, after=("createImageV1", *after), **form)


def _in_new_namespace(**form: Any) -> Form:
    return Form(path=_FIRST | form.pop("path", {}), after=_DEFINED, **form)


def _held(values: Values) -> dict[str, Any]:
    """Name other backups in each request. Hundreds of holds on one image would make each request costlier."""
    first = values["count"] % (len(values["images"]) // _HELD) * _HELD
    return {"images": [image["uuid"] for image in values["images"][first : first + _HELD]]}


_ENTRIES: dict[str, Entry] = {
    "schema": Form(path={"name": "image"}),
    "listImages": (
        Form("a full page"),
        Form("a member's full page", caller=PROJECT),
        Form("large images, for many projects", query=_COMMUNITY, caller=PROJECTS, is_large=True),
        Form("by two properties", query="os_distro=debian&hw_disk_bus=scsi&limit=$page"),
        Form("by size", query="size_max=1000&limit=$page"),
        Form("sorted by two keys", query="sort=status:asc,name:asc&limit=$page"),
    ),
    "createImage": Form(body=_IMAGE | _PROPERTIES),
    "updateImage": Form(
        body=[{"op": "add", "path": f"/{name}", "value": "$new"} for name in ("note", "description")],
        headers={"Content-Type": "application/openstack-images-v2.1-json-patch"},
    ),
    "deleteImage": _on_new(_UPLOADED),
    "downloadImage": Form("1 MiB"),
    "uploadImage": _on_new(_CREATED, note="1 MiB", body=_DATA),
    "listLocations": Form(caller=SERVICE),
    "addLocation": refused(400, "it needs a web server", path=_NEW, after=_CREATED, body={"url": "none"}),
    "listCacheNodes": refused(409, "it always refuses"),
    "cacheImage": refused(409, "it needs a second zone with data"),
    "uncacheImage": Form("of an image that is not cached", path=_ELSEWHERE),
    "addMember": _on_new(_CREATED, body={"member": PROJECT}),
    "showMember": _on_new(_SHARED),
    "answerMember": _on_new(_SHARED, body={"status": "accepted"}, caller=PROJECT),
    "removeMember": _on_new(_SHARED),
    "addTag": _on_new(_CREATED),
    "removeTag": _on_new((*_CREATED, "addTag")),
    "deactivateImage": _on_new(_UPLOADED),
    "reactivateImage": _on_new((*_UPLOADED, "deactivateImage")),
    "stageImage": _on_new(_CREATED, note="1 MiB", body=_DATA),
    "importImage": _on_new((*_CREATED, "stageImage"), body={"method": {"name": "glance-direct"}}),
    "removeCopy": refused(403, "it is the only copy", path={"store": ZONE}),
    "createTask": refused(400, "it needs a web server", body={"type": "import", "input": {}}),
    "showTask": refused(404, "a task's ID is not known in advance", path=_NEW),
    "createNamespace": Form(body=_NEW_NAMESPACE | _DEFINITIONS),
    "updateNamespace": _in_new_namespace(body=_NEW_NAMESPACE | {"description": "changed"}),
    "deleteNamespace": _in_new_namespace(),
    "addAssociation": _in_new_namespace(body={"name": "OS::Nova::Flavor"}),
    "removeAssociation": _in_new_namespace(path={"name": "OS::Glance::Image"}),
    "listDefinitions": Form(path={"part": "properties"}),
    "addDefinition": _in_new_namespace(body=_OBJECT),
    "removeDefinitions": _in_new_namespace(),
    "showDefinition": _in_new_namespace(),
    "addNamespaceTag": _in_new_namespace(path={"part": "tags"}),
    "replaceDefinition": _in_new_namespace(body=_OBJECT),
    "removeDefinition": _in_new_namespace(),
    "listImagesV1Root": _V1_LISTS[0],
    "listImagesV1": _V1_LISTS,
    "listImagesV1Detail": _V1_LISTS,
    "createImageV1": Form(
        "1 MiB", body=_DATA, keeps=lambda response: {"number": response["image"]["id"]},
        headers={f"x-image-meta-{name}": _IMAGE[name] for name in ("name", "disk_format", "container_format")},
    ),
    "headImageV1": _on_new_v1(),
    "downloadImageV1": _on_new_v1(note="1 MiB"),
    "listMembersV1": _on_new_v1("putMemberV1"),
    "updateImageV1": _on_new_v1(headers={"x-image-meta-name": "renamed"}),
    "deleteImageV1": _on_new_v1(),
    "replaceMembersV1": _on_new_v1(body={"memberships": _MEMBERSHIPS}),
    "putMemberV1": _on_new_v1(),
    "removeMemberV1": _on_new_v1("putMemberV1"),
    "consoleFile": Form(path={"file": "registry.js"}),
    "listBackups": (
        Form("of one zone", query=f"zone={catalogue.ZONES[0]}"), Form("of other zones", query="elsewhere=true"),
        Form("held", query="held=true"),
    ),
    "lendBackup": refused(404, "the zone has no retained copy"),
    "reviewParked": refused(404, "no write is parked", path=_NOT_PARKED),
    "showParkedOutcome": Form(path=_NOT_PARKED),
    "retryParked": refused(404, "no write is parked", path=_NOT_PARKED, body={}),
    "discardParked": refused(404, "no write is parked", path=_NOT_PARKED, body={}),
    "recordDrill": Form(body={"backup": BACKUP["uuid"], "failure": None}),
    "getRefusedSize": refused(404, "no upload had a wrong size"),
    "listDeletedPoints": Form(query=f"project={PROJECT}&server={SERVER}"),
    "placeHold": Form(body=_held),
    "releaseHold": Form(body=_held, after=("placeHold",)),
    "acquireRestoreLease": Form(body={"projects": ["$new"]}),
    "releaseRestoreLease": Form(after=("acquireRestoreLease",)),
    "recordFindings": Form(body={"findings": _FINDINGS}),
}  # fmt: skip

API = Api(
    PROGRAM,
    ROOT / "zonegw" / "api" / "openapi.json",
    {
        "id": "$uploaded", "image": BACKUP["uuid"], "member": PROJECT, "tag": "stable", "namespace": NAMESPACE,
        "part": "objects", "zone": ZONE, "holder": "$new", "run": "$new",
    },
    _ENTRIES,
    lambda _route: ADMIN,
)  # fmt: skip


def furnishing() -> list[Use]:
    """Return the requests that make the image `$new` an image with data."""
    uses = API.uses()
    return [uses[name][0] for name in _UPLOADED]


def light() -> Use:
    """Return the light caller's request."""
    return API.use("showImage", Form(path={"id": catalogue.BASE_IMAGE["uuid"]}, caller=LIGHT_CALLER))


def cheapest() -> Use:
    """Return the cheapest request that has no priority."""
    return API.use("showImage", Form(path=_ELSEWHERE, caller=PROJECT))


def client_lists() -> list[tuple[str, Use]]:
    """Return each real client's list as an administrator's and as a member's, with its query as its name.

    The values give the same result in every catalogue. Where they can, they match few images or none, for which a scan
    takes longest.
    """
    values = {
        "name": catalogue.BASE_IMAGE["attributes"]["name"].replace(" ", "%20"), "tag": "stable", "uuid": BACKUP["uuid"],
        "owner": PROJECT, "instance_uuid": SERVER, "device": "vda", "since": "2999-01-01T00:00:00Z",
    }  # fmt: skip
    lists = []
    for client, _, target in CLIENT_LISTS:
        template = target.partition("?")[2]
        query = template.format(**values, size=1 if "size_max" in template else 1 << 40)
        for caller, role in ((ADMIN, "admin"), (PROJECT, "member")):
            # The gateway ignores `deleted`, but its cache doesn't.
            form = Form(f"{client}, {role}", query=f"{query}&deleted=$count".lstrip("&"), caller=caller)
            lists.append((f"?{template}", API.use("listImages", form)))
    return lists
