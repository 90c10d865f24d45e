"""The routes that the access workload tries, and how it reads their responses for `checker.access_model`."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from string import Template
from typing import Any, NamedTuple

from chaos.checker.access_model import Caller
from chaos.workloads.images_api import LIST_PAGE, OCTETS, PATCH, ApiResponse, Image
from chaos.workloads.recording import Values

# Lists without a filter for one image are short, because each of their images is recorded.
_ROWS = 8
_RANGE_BYTES = 20
SERVER_RECORD = "server_0"
"""A property in which a backup describes its server. Each image of the model has it."""
_V2 = "/v2/images/$uuid"
_V1 = "/v1/images/$number"
# The default list of the Images API v1, as a filter of the model.
_V1_FILTER = {"member_status": "all", "as_project": True}


class Subject(NamedTuple):
    """The values of a request: its image, its caller, a project that it may name, and the image's home zone."""

    uuid: str
    number: int | None
    owner: str
    caller: Caller
    member: str
    zone: str


Parser = Callable[[ApiResponse, Subject], Values]
"""A function that returns the history's values for a successful response: `shown`, and for a list `others`."""


def _nothing(response: ApiResponse, subject: Subject) -> Values:
    return {"shown": {}}


@dataclass(frozen=True)
class Route:
    """A request with the right that it needs. `$uuid` and the other fields of `Subject` stand for their values.

    `filter` has the conditions of a list that the model must know.
    """

    right: str
    method: str
    path: str
    parse: Parser = _nothing
    headers: Mapping[str, str] = field(default_factory=dict)
    body: Any = None
    filter: Mapping[str, Any] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return f"{self.method} {self.path}"

    @property
    def needs_number(self) -> bool:
        return "$number" in self.path or self.path.startswith("/v1/")


def fill(template: Any, subject: Subject) -> Any:
    """Return a string or a JSON document with the subject's values in place of their names."""
    return json.loads(Template(json.dumps(template)).substitute(subject._asdict()))


def data_of(uuid: str) -> bytes:
    return f"{uuid} is the image of these data".encode()


def _attributes(image: Image) -> Values:
    """Extract what the model knows of an image from its document in either version of the Images API."""
    shown: Values = {name: image[name] for name in ("owner", "visibility", "is_public") if name in image}
    shown["has_server_record"] = SERVER_RECORD in image.get("properties", image)
    return shown | {"is_deactivated": image["status"] == "deactivated"}


def _image(response: ApiResponse, subject: Subject) -> Values:
    return {"shown": _attributes(response.document())}


def _v1_headers(response: ApiResponse, subject: Subject) -> Values:
    meta = {name: response.headers[f"x-image-meta-{name}"] for name in ("owner", "status", "is_public")}
    properties = [name.lower().removeprefix("x-image-meta-property-") for name in response.headers]
    return {"shown": _attributes(meta | {"is_public": meta["is_public"] == "True", "properties": properties})}


def _data(response: ApiResponse, subject: Subject) -> Values:
    if response.status == 204:
        return {"shown": {"data": "none"}}
    own = data_of(subject.uuid)
    is_own = response.body == (own[:_RANGE_BYTES] if response.status == 206 else own)
    return {"shown": {"data": "its own" if is_own else "other bytes"}}


def _members(response: ApiResponse, subject: Subject) -> Values:
    return {"shown": {"members": {member["member_id"]: member["status"] for member in response.document()["members"]}}}


def _v1_members(response: ApiResponse, subject: Subject) -> Values:
    return {"shown": {"member_ids": sorted(member["member_id"] for member in response.document()["members"])}}


def _member(response: ApiResponse, subject: Subject) -> Values:
    return {"shown": {"member_status": response.document()["status"]}}


def _tasks(response: ApiResponse, subject: Subject) -> Values:
    is_foreign = any(task["owner"] != subject.caller.project for task in response.document()["tasks"])
    return {"shown": {"has_foreign_tasks": is_foreign and not subject.caller.is_admin}}


def _rows(response: ApiResponse) -> dict[str, Values]:
    return {
        image.get("properties", {}).get("os_glance_uuid", image["id"]): {"is_listed": True, **_attributes(image)}
        for image in response.document()["images"]
    }


def _list(response: ApiResponse, subject: Subject) -> Values:
    """Parse a list. It shows that the image is not listed only if no further page can follow."""
    rows = _rows(response)
    is_complete = len(rows) < _ROWS and "next" not in response.document()
    shown = rows.pop(subject.uuid, {"is_listed": False} if is_complete else {})
    return {"shown": shown, "others": rows}


def _after_marker(response: ApiResponse, subject: Subject) -> Values:
    return {"shown": {}, "others": _rows(response)}


def _v1_summaries(response: ApiResponse, subject: Subject) -> Values:
    return {"shown": {"is_listed": any(image["id"] == subject.number for image in response.document()["images"])}}


def _shared_images(response: ApiResponse, subject: Subject) -> Values:
    numbers = [share["image_id"] for share in response.document()["shared_images"]]
    is_listed = subject.number in numbers
    return {"shown": {"is_listed": is_listed} if is_listed or len(numbers) < LIST_PAGE else {}}


def _v2_list(query: str, **conditions: str) -> Route:
    parameters = [query, *(f"{name}={value}" for name, value in conditions.items())]
    return Route("list", "GET", f"/v2/images?{'&'.join(parameters)}", _list, filter=conditions)


def _patch(right: str, attribute: str, value: str) -> Route:
    body = [{"op": "replace", "path": f"/{attribute}", "value": value}]
    return Route(right, "PATCH", _V2, headers=PATCH, body=body)


SHOW = Route("show", "GET", _V2, _image)
DOWNLOAD = Route("download", "GET", f"{_V2}/file", _data)
MEMBERS = Route("members", "GET", f"{_V2}/members", _members)
_RANGE = {"Range": f"bytes=0-{_RANGE_BYTES - 1}"}

READS = (
    SHOW,
    Route("show", "GET", _V2, _image, {"X-Zonegw-Attributes": ""}),
    Route("show", "HEAD", _V1, _v1_headers),
    DOWNLOAD,
    Route("download", "GET", f"{_V2}/file", _data, _RANGE),
    Route("download", "GET", f"{_V2}/file?prefer=$zone", _data),
    Route("download-v1", "GET", _V1, _data),
    MEMBERS,
    Route("member", "GET", f"{_V2}/members/$member", _member),
    Route("members-v1", "GET", f"{_V1}/members", _v1_members),
    Route("tasks", "GET", f"{_V2}/tasks", _tasks),
    _v2_list("name=$uuid"),
    _v2_list("name=$uuid", member_status="all"),
    _v2_list("name=$uuid", member_status="pending", visibility="shared"),
    _v2_list("id=in:$uuid"),
    _v2_list("id=$uuid", member_status="all", visibility="all"),
    _v2_list("os_glance_v1_id=$number", member_status="all"),
    _v2_list("tag=$uuid", member_status="rejected", visibility="all"),
    _v2_list("tag=$uuid", visibility="community"),
    _v2_list("label=$uuid", visibility="private"),
    _v2_list("label=$uuid&sort=status:asc,name:desc", owner="$owner"),
    Route("list", "GET", f"/v2/images?{SERVER_RECORD}=$uuid", _list, filter={"by_server_record": True}),
    _v2_list(f"limit={_ROWS}"),
    _v2_list(f"limit={_ROWS}", visibility="public"),
    _v2_list(f"limit={_ROWS}", member_status="all", visibility="shared"),
    _v2_list(f"limit={_ROWS}&sort_key=name", member_status="all", owner="$owner", visibility="all"),
    Route("marker", "GET", f"/v2/images?limit={_ROWS}&marker=$uuid", _after_marker),
    Route("marker", "GET", f"/v1/images/detail?limit={_ROWS}&marker=$number", _after_marker, filter=_V1_FILTER),
    Route("list", "GET", "/v1/images?name=$uuid", _v1_summaries, filter=_V1_FILTER),
    Route("list", "GET", f"/v1/images/detail?limit={_ROWS}&sort_key=id", _list, filter=_V1_FILTER),
    Route(
        "list", "GET", "/v1/images/detail?property-label=$uuid&is_public=none", _list, filter={"member_status": "all"}
    ),
    Route("shared-with", "GET", "/v1/shared-images/$member", _shared_images),
)
"""The reads, which all callers send."""

FORBIDDEN = (
    _patch("change", "name", "taken over"),
    _patch("change", "visibility", "community"),
    _patch("publish", "visibility", "public"),
    _patch("administer", "owner", "another project"),
    Route("change", "DELETE", _V2),
    Route("change", "PUT", f"{_V2}/file", headers=OCTETS, body="foreign data"),
    Route("change", "PUT", f"{_V2}/stage", headers=OCTETS, body="foreign data"),
    Route("change", "POST", f"{_V2}/import", body={"method": {"name": "glance-direct"}}),
    Route("change", "POST", f"{_V2}/locations", body={"url": "rbd://cluster/pool/$uuid/snap"}),
    Route("change", "PUT", f"{_V2}/tags/$member"),
    Route("change", "DELETE", f"{_V2}/tags/$uuid"),
    Route("change", "POST", f"{_V2}/actions/deactivate"),
    Route("change", "POST", f"{_V2}/actions/reactivate"),
    Route("change", "POST", f"{_V2}/members", body={"member": "another project"}),
    Route("change", "DELETE", f"{_V2}/members/$member"),
    Route("accept", "PUT", f"{_V2}/members/$member", body={"status": "accepted"}),
    Route("change", "PUT", _V1, headers={"x-image-meta-name": "taken over"}),
    Route("change", "DELETE", _V1),
    Route("change", "PUT", f"{_V1}/members", body={"memberships": []}),
    Route("change", "PUT", f"{_V1}/members/$member"),
    Route("change", "DELETE", f"{_V1}/members/$member"),
    Route("administer", "DELETE", "/v2/stores/$zone/$uuid"),
    Route("administer", "PUT", "/v2/cache/$uuid"),
    Route("administer", "DELETE", "/v2/cache/$uuid"),
    Route("administer", "GET", "/v2/cache/nodes/$uuid"),
    Route("administer", "GET", f"{_V2}/locations"),
    Route("administer", "GET", "/v2/cache"),
    Route("administer", "GET", "/v2/tasks"),
    Route("administer", "GET", "/zonegw/v1/backups"),
    Route("administer", "GET", "/zonegw/v1/backups/$uuid/clones"),
    Route("administer", "GET", "/zonegw/v1/parked"),
)
"""The writes and the administrators' routes, which only those callers send that lack the right."""
