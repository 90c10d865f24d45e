"""The schemas of metadata definitions, from which clients learn what they can set."""

from typing import Any

from zonegw.api.schema import list_schema, read_only


def _string(description: str, length: int | None = 80) -> dict[str, Any]:
    return {"type": "string", "description": description} | ({"maxLength": length} if length else {})


_TYPES = ["array", "boolean", "integer", "number", "object", "string", None]
_STRINGS = {"type": "array", "items": {"type": "string"}}
_COUNT = {"type": "integer", "minimum": 0}
_TIMES = {
    "created_at": read_only("string", "When the namespace was created", format="date-time"),
    "updated_at": read_only("string", "When the namespace was last changed", format="date-time"),
}
_LINKS = {"self": read_only("string", "Path of this object"), "schema": read_only("string", "Path of the schema")}

_PROPERTY = {
    "name": "property",
    "properties": {
        "name": _string("Name of the property, without the prefix of a resource type"),
        "title": _string("Name for people", None),
        "description": _string("What the property does", None),
        "type": {"type": "string", "enum": _TYPES, "description": "JSON type of the value"},
        "operators": {**_STRINGS, "description": "Operators that a value can begin with"},
        "enum": {"type": "array", "description": "The possible values"},
        "default": {"description": "The value of resources that don't have the property"},
        "required": _STRINGS,
        "minimum": {"type": "number"},
        "maximum": {"type": "number"},
        "minLength": _COUNT,
        "maxLength": _COUNT,
        "pattern": {"type": "string", "format": "regex"},
        "readonly": {"type": "boolean"},
        "items": {
            "type": "object",
            "properties": {"type": {"type": "string", "enum": _TYPES}, "enum": {"type": "array"}},
        },
        "minItems": _COUNT,
        "maxItems": _COUNT,
        "uniqueItems": {"type": "boolean"},
        "additionalItems": {"type": "boolean"},
    },
    "required": ["name", "title", "type"],
}
_PROPERTIES = {"type": "object", "additionalProperties": {"type": "object", "required": ["title", "type"]}}
_OBJECT = {
    "name": "object",
    "properties": {
        "name": _string("Name of the object"),
        "description": _string("What its properties are for", None),
        "required": {**_STRINGS, "description": "Properties that must be set together"},
        "properties": _PROPERTIES,
        **_TIMES,
        **_LINKS,
    },
    "required": ["name"],
}
_TAG = {"name": "tag", "properties": {"name": _string("The tag"), **_TIMES}, "required": ["name"]}
_RESOURCE_TYPE = {
    "name": "resource_type_association",
    "properties": {
        "name": _string("Resource type as Heat names it, for example OS::Nova::Flavor"),
        "prefix": _string("What the names of properties begin with on resources of this type, with its separator"),
        "properties_target": _string("Which of the resource's properties are meant, if it has several kinds"),
        **_TIMES,
    },
    "required": ["name"],
}
_NAMESPACE = {
    "name": "namespace",
    "properties": {
        "namespace": _string("Unique name"),
        "display_name": _string("Name for people"),
        "description": _string("What the definitions are for", 500),
        "visibility": {"type": "string", "enum": ["public", "private"], "description": "Which projects can find it"},
        "protected": {"type": "boolean", "description": "If true, nothing of the namespace can be deleted"},
        "owner": _string("Project that owns the namespace", 255),
        "resource_type_associations": {"type": "array", "items": {"type": "object"}},
        "properties": _PROPERTIES,
        "objects": {"type": "array", "items": {"type": "object"}},
        "tags": {"type": "array", "items": {"type": "object"}},
        **_TIMES,
        **_LINKS,
    },
    "required": ["namespace"],
}

METADEF_SCHEMAS: dict[str, dict[str, Any]] = {
    "metadefs/namespace": _NAMESPACE,
    "metadefs/namespaces": list_schema("namespaces", _NAMESPACE),
    "metadefs/resource_type": _RESOURCE_TYPE,
    "metadefs/resource_types": list_schema("resource_type_associations", _RESOURCE_TYPE),
    "metadefs/object": _OBJECT,
    "metadefs/objects": list_schema("objects", _OBJECT),
    "metadefs/property": _PROPERTY,
    "metadefs/properties": {
        "name": "properties",
        "properties": {"properties": {"type": "object", "additionalProperties": _PROPERTY}},
    },
    "metadefs/tag": _TAG,
    "metadefs/tags": list_schema("tags", _TAG),
}
