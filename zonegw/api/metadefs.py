"""Images API v2: metadata definitions. A namespace has objects, properties and tags, and is associated with resource
types.

Properties have a different prefix on each resource type: `cpu_policy` is `hw_cpu_policy` on images and `hw:cpu_policy`
on flavors. Clients that name a resource type get the names with its prefix.
"""

from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

from aiohttp import web

from raftreg.listeners import time_slices
from raftreg.model import property_schemas
from zonegw.access.project_map import UNMAPPED, ProjectMap
from zonegw.api.context import identity, json_body, json_response, page
from zonegw.api.schema import timestamp
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, NotFound
from zonegw.images import metadefs
from zonegw.images.metadefs import Document, Edit, Metadefs
from zonegw.records import Metadef

KNOWN_RESOURCE_TYPES = (
    "OS::Cinder::Volume",
    "OS::Glance::Image",
    "OS::Nova::Aggregate",
    "OS::Nova::Flavor",
    "OS::Nova::Server",
)
"""The resource types that are listed even if no namespace is associated with them, because clients choose from that
list.
"""
SORT_KEYS = (
    "created_at",
    "updated_at",
    "namespace",
    "display_name",
    "description",
    "owner",
    "visibility",
    "protected",
    "id",
)

_NAMESPACES = "/v2/metadefs/namespaces"
_NAMESPACE = _NAMESPACES + "/{namespace:[^/]+}"
_PART = _NAMESPACE + "/{part:objects|properties|tags}"
_ASSOCIATIONS = "resource_type_associations"
_PARTS = ("objects", "properties", "tags", _ASSOCIATIONS)
_SINGULAR = {"objects": "object", "properties": "property", "tags": "tag"}
_READ_ONLY = ("self", "schema", "created_at", "updated_at")


@dataclass(slots=True)
class MetadefsV2:
    """Handlers of /v2/metadefs, Glance's catalogue of metadata definitions."""

    metadefs: Metadefs
    limits: Limits
    projects: ProjectMap = UNMAPPED

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/v2/metadefs/resource_types", self.resource_types, allow_head=False),
            web.get(_NAMESPACES, self.list, allow_head=False),
            web.post(_NAMESPACES, self.create),
            web.get(_NAMESPACE, self.show, allow_head=False),
            web.put(_NAMESPACE, self.update),
            web.delete(_NAMESPACE, self.delete),
            web.get(_NAMESPACE + "/resource_types", self.associations, allow_head=False),
            web.post(_NAMESPACE + "/resource_types", self.associate),
            web.delete(_NAMESPACE + "/resource_types/{name:[^/]+}", self.dissociate),
            web.get(_PART, self.items, allow_head=False),
            web.post(_PART, self.add),
            web.delete(_PART, self.remove_all),
            web.get(_PART + "/{name:[^/]+}", self.item, allow_head=False),
            web.post(_PART + "/{name:[^/]+}", self.add_tag),
            web.put(_PART + "/{name:[^/]+}", self.replace),
            web.delete(_PART + "/{name:[^/]+}", self.remove),
        ]

    # Namespaces.

    async def list(self, request: web.Request) -> web.Response:
        who = identity(request)
        query = request.query
        self.metadefs.policy.require("get_metadef_namespaces", who)
        self.metadefs.policy.require("list_metadef_resource_types", who)
        key = query.get("sort_key", "created_at")
        direction = query.get("sort_dir", "desc")
        if key not in SORT_KEYS or direction not in ("asc", "desc"):
            raise BadRequest(f"sort_key must be one of {', '.join(SORT_KEYS)}, and sort_dir must be asc or desc")
        if query.get("visibility") not in (None, "", "public", "private"):
            raise BadRequest("visibility must be public or private")
        namespaces = [metadef for metadef in await self.metadefs.visible(who) if _matches(metadef, query)]
        namespaces.sort(
            key=lambda metadef: (_sort_value(metadef, key), metadef["namespace"]), reverse=direction == "desc"
        )
        shown, more = page(namespaces, query, self.limits.page_images_default, lambda metadef: metadef["namespace"])
        outlines = await time_slices.apply(self._outline, shown)
        body: Document = {"namespaces": outlines, "first": _NAMESPACES, "schema": "/v2/schemas/metadefs/namespaces"}
        if more:
            body["next"] = str(request.rel_url.update_query(marker=shown[-1]["namespace"]))
        return json_response(body)

    def _outline(self, metadef: Metadef) -> Document:
        return self.projects.to_local(_render_namespace(metadef, (_ASSOCIATIONS,)))

    async def create(self, request: web.Request) -> web.Response:
        body = await self._body(request, "namespace")
        metadef = await self.metadefs.create(identity(request), body.pop("namespace"), body)
        shown = self.projects.to_local(_render_namespace(metadef, _PARTS))
        return json_response(shown, status=201, headers={"Location": shown["self"]})

    async def show(self, request: web.Request) -> web.Response:
        actions = ("list_metadef_resource_types", *(f"get_metadef_{part}" for part in _SINGULAR))
        metadef = self._find_namespace(request, *actions)
        prefix = _prefix(metadef, request.query.get("resource_type"))
        return json_response(self.projects.to_local(_render_namespace(metadef, _PARTS, prefix)))

    async def update(self, request: web.Request) -> web.Response:
        """Replace a namespace's own attributes. Its objects, properties, tags and resource type associations are
        kept.
        """
        body = await self._body(request, "namespace")
        name = request.match_info["namespace"]
        if body.pop("namespace") != name:
            raise BadRequest("a namespace can't be renamed: create another one")
        body = {field: value for field, value in body.items() if field not in _PARTS}

        def edit(definition: Document) -> None:
            parts = {part: definition[part] for part in _PARTS if part in definition}
            owner = {"owner": definition["owner"]} if "owner" in definition else {}
            definition.clear()
            definition.update({"visibility": "private", **owner, **body, **parts})

        metadef = await self.metadefs.change(identity(request), name, "modify_metadef_namespace", edit)
        return json_response(self.projects.to_local(_render_namespace(metadef, ())))

    async def delete(self, request: web.Request) -> web.Response:
        await self.metadefs.delete(identity(request), request.match_info["namespace"])
        return web.Response(status=204)

    # Resource types.

    async def resource_types(self, request: web.Request) -> web.Response:
        who = identity(request)
        self.metadefs.policy.require("list_metadef_resource_types", who)
        used = {
            association["name"]
            for metadef in await self.metadefs.visible(who)
            for association in _associations(metadef)
        }
        return json_response({"resource_types": [{"name": name} for name in sorted(used.union(KNOWN_RESOURCE_TYPES))]})

    async def associations(self, request: web.Request) -> web.Response:
        metadef = self._find_namespace(request, "list_metadef_resource_types")
        may_see = self.metadefs.allows(identity(request), metadef, "get_metadef_resource_type")
        shown = _associations(metadef) if may_see else []
        return json_response({_ASSOCIATIONS: [_with_timestamps(metadef, association) for association in shown]})

    async def associate(self, request: web.Request) -> web.Response:
        new = await self._body(request, "name")
        metadef = await self._change(
            request,
            "add_metadef_resource_type_association",
            lambda definition: metadefs.add(definition, _ASSOCIATIONS, [new]),
        )
        return json_response(_with_timestamps(metadef, new), status=201)

    async def dissociate(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        await self._change(
            request,
            "remove_metadef_resource_type_association",
            lambda definition: metadefs.remove(definition, _ASSOCIATIONS, name),
        )
        return web.Response(status=204)

    # Objects, properties and tags.

    async def items(self, request: web.Request) -> web.Response:
        part = request.match_info["part"]
        metadef = self._find_namespace(request, f"get_metadef_{part}")
        if part == "properties":
            return json_response({part: metadef["definition"].get(part, {})})
        items = metadefs.items(metadef["definition"], part)
        if part == "objects" and not self.metadefs.allows(identity(request), metadef, "get_metadef_object"):
            items = []
        shown, _ = page(items, request.query, len(items), lambda item: str(item["name"]))
        return json_response({part: [_render_item(metadef, part, item) for item in shown]})

    async def item(self, request: web.Request) -> web.Response:
        part = request.match_info["part"]
        name = request.match_info["name"]
        metadef = self._find_namespace(request, f"get_metadef_{_SINGULAR[part]}")
        prefix = _prefix(metadef, request.query.get("resource_type")) if part == "properties" else ""
        if not name.startswith(prefix):
            raise NotFound(f"On this resource type, properties of the namespace begin with {prefix!r}")
        item = metadefs.item(metadef["definition"], part, name.removeprefix(prefix))
        return json_response(_render_item(metadef, part, item))

    async def add(self, request: web.Request) -> web.Response:
        """Add an object or a property to a namespace, or replace all of its tags. With `X-Openstack-Append: true`, the
        tags are appended instead.
        """
        part = request.match_info["part"]
        if part != "tags":
            return await self._add(request, part, await self._body(request, "name"))
        tags = (await self._body(request)).get("tags")
        if not isinstance(tags, list) or not all(isinstance(tag, dict) and _is_name(tag.get("name")) for tag in tags):
            raise BadRequest('the body must be {"tags": [{"name": STRING}, ...]}')
        new = [{"name": tag["name"]} for tag in tags]
        appended = request.headers.get("X-Openstack-Append", "").lower() in ("true", "1", "yes")

        def edit(definition: Document) -> None:
            if not appended:
                definition["tags"] = []
            metadefs.add(definition, "tags", new)

        await self._change(request, "add_metadef_tags", edit)
        return json_response({"tags": new}, status=201)

    async def add_tag(self, request: web.Request) -> web.Response:
        if request.match_info["part"] != "tags":
            raise BadRequest("to add an object or a property, put its name into the body, not into the path")
        return await self._add(request, "tags", {"name": request.match_info["name"]})

    async def _add(self, request: web.Request, part: str, new: Document) -> web.Response:
        action = f"add_metadef_{_SINGULAR[part]}"
        metadef = await self._change(request, action, lambda definition: metadefs.add(definition, part, [new]))
        return json_response(_render_item(metadef, part, new), status=201)

    async def replace(self, request: web.Request) -> web.Response:
        part = request.match_info["part"]
        name = request.match_info["name"]
        new = await self._body(request, "name")
        action = f"modify_metadef_{_SINGULAR[part]}"
        metadef = await self._change(request, action, lambda definition: metadefs.replace(definition, part, name, new))
        return json_response(_render_item(metadef, part, new))

    async def remove(self, request: web.Request) -> web.Response:
        part = request.match_info["part"]
        name = request.match_info["name"]
        action = f"{'remove' if part == 'properties' else 'delete'}_metadef_{_SINGULAR[part]}"
        await self._change(request, action, lambda definition: metadefs.remove(definition, part, name))
        return web.Response(status=204)

    async def remove_all(self, request: web.Request) -> web.Response:
        part = request.match_info["part"]
        action = "delete_metadef_tags" if part == "tags" else "delete_metadef_namespace"
        await self._change(request, action, lambda definition: metadefs.remove(definition, part))
        return web.Response(status=204)

    # Shared by the handlers.

    def _find_namespace(self, request: web.Request, *actions: str) -> Metadef:
        return self.metadefs.show(identity(request), request.match_info["namespace"], *actions)

    async def _change(self, request: web.Request, action: str, edit: Edit) -> Metadef:
        return await self.metadefs.change(identity(request), request.match_info["namespace"], action, edit)

    async def _body(self, request: web.Request, name: str | None = None) -> Document:
        """Return the request's JSON body without null and read-only fields. Raises BadRequest.

        `name` is the field that must hold a non-empty name. Property schemas are validated here too; the registry
        validates the other fields.
        """
        body = await json_body(request, self.limits)
        if not isinstance(body, dict):
            raise BadRequest("the body must be a JSON object")
        if name is not None and not _is_name(body.get(name)):
            raise BadRequest(f"the body needs {name}, a string that is not empty")
        is_property = request.match_info.get("part") == "properties"
        schemas = [("property", body)] if is_property else property_schemas.schemas_in(body)
        for key, schema in schemas:
            for problem in property_schemas.problems(key, schema).values():
                raise BadRequest(problem)
        for part in _PARTS:
            if isinstance(body.get(part), list):
                body[part] = [_writable_fields(item) if isinstance(item, dict) else item for item in body[part]]
        return self.projects.to_catalogue(_writable_fields(body))


def _writable_fields(body: Document) -> Document:
    return {
        field: value
        for field, value in body.items()
        if value is not None and field not in _READ_ONLY and (field, value) != ("owner", "")
    }


def _is_name(value: Any) -> bool:
    return isinstance(value, str) and value != ""


def _sort_value(metadef: Metadef, key: str) -> Any:
    if key == "id":  # Glance's hidden `id` numbers namespaces in order of creation
        return metadef["created_at"]
    return {"visibility": "private", "protected": False, **metadef["definition"], **metadef}.get(key, "")


def _matches(metadef: Metadef, query: Any) -> bool:
    visibility = query.get("visibility")
    types = query.get("resource_types")
    if visibility not in (None, metadef["definition"].get("visibility", "private")):
        return False
    return not types or any(association["name"] in types.split(",") for association in _associations(metadef))


def _associations(metadef: Metadef) -> list[Document]:
    return metadefs.items(metadef["definition"], _ASSOCIATIONS)


def _prefix(metadef: Metadef, resource_type: str | None) -> str:
    """Return the prefix of the namespace's property names on `resource_type`, or "" if there is none."""
    return next(
        (
            association.get("prefix", "")
            for association in _associations(metadef)
            if association["name"] == resource_type
        ),
        "",
    )


# Rendering as JSON. Items carry the timestamps of their namespace, which changes as a whole.


def _with_timestamps(metadef: Metadef, shown: Document) -> Document:
    times = {"created_at": timestamp(metadef["created_at"]), "updated_at": timestamp(metadef["updated_at"])}
    return shown | times


def _render_item(metadef: Metadef, part: str, item: Document, prefix: str = "") -> Document:
    if part == "properties":
        return item
    if part != "objects":
        return _with_timestamps(metadef, item)
    path = f"{_path(metadef)}/objects/{quote(item['name'], safe=':')}"
    shown = _with_timestamps(metadef, item) | {"self": path, "schema": "/v2/schemas/metadefs/object"}
    shown["properties"] = {prefix + name: schema for name, schema in item.get("properties", {}).items()}
    shown["required"] = [prefix + name for name in item.get("required", [])]
    return shown


def _render_namespace(metadef: Metadef, parts: tuple[str, ...], prefix: str = "") -> Document:
    """Return the API's representation of a namespace, including those of its `parts` (such as objects or tags) that are
    not empty.
    """
    definition = metadef["definition"]
    shown = {"namespace": metadef["namespace"], "visibility": "private", "protected": False}
    shown |= {name: value for name, value in definition.items() if name not in _PARTS}
    shown = _with_timestamps(metadef, shown) | {"self": _path(metadef), "schema": "/v2/schemas/metadefs/namespace"}
    for part in parts:
        if part == "properties":
            content: Any = {prefix + name: schema for name, schema in definition.get(part, {}).items()}
        else:
            content = [_render_item(metadef, part, item, prefix) for item in metadefs.items(definition, part)]
        if content:
            shown[part] = content
    return shown


def _path(metadef: Metadef) -> str:
    return f"{_NAMESPACES}/{quote(metadef['namespace'], safe=':')}"
