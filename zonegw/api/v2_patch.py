"""Images API v2: parsing of the request bodies that create and update images."""

import re
from collections.abc import Sequence
from typing import Any

from raftreg.model.server_disks import NOVA_REFUSAL
from zonegw.api.schema import IMPORT_STATE, READ_ONLY, RESERVED_PREFIX, USUAL_PROPERTIES
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, BodyTooLarge, Conflict, Forbidden, UnsupportedMediaType
from zonegw.images.attributes import DEFAULTS
from zonegw.images.reads import is_uuid
from zonegw.images.writes import Changes
from zonegw.records import Image

PATCH_V21 = "application/openstack-images-v2.1-json-patch"
PATCH_V20 = "application/openstack-images-v2.0-json-patch"
OPERATIONS = ("add", "remove", "replace")
# Read-only attributes that change while the image data are copied. Horizon writes back the values that it read when
# its dialog opened, so a PATCH ignores these attributes instead of failing.
_CHANGED_BY_COPIES = frozenset(
    ("stores", "direct_url", "os_glance_listed_in", "os_glance_predecessor_of", *IMPORT_STATE)
)


def parse_create(body: Any, limits: Limits) -> tuple[str | None, dict[str, Any], dict[str, str], list[str]]:
    """Parse the body of a request that creates an image into (UUID or None, attributes, properties, tags).

    Raises BadRequest, BodyTooLarge, Forbidden.
    """
    if not isinstance(body, dict):
        raise BadRequest("the body must be a JSON object with the image's attributes")
    if len(body) > limits.properties_max + len(DEFAULTS) + len(("id", "tags")):  # checked before any work per field
        raise BodyTooLarge(f"an image can have at most {limits.properties_max} properties")
    body = dict(body)
    body.pop(NOVA_REFUSAL, None)  # older releases of Nova hand it on to the snapshots of a restored server
    uuid = _uuid(body.pop("id", None))
    tags = _tags(body.pop("tags", []))
    attributes: dict[str, Any] = {}
    properties: dict[str, str] = {}
    for name, value in body.items():
        _refuse_read_only(name)
        if name in DEFAULTS:
            attributes[name] = _int_if_whole(value)
        elif not _is_unset_reference(name, value):
            properties[name] = value
    return uuid, attributes, properties, tags


def _int_if_whole(value: Any) -> Any:
    """Convert a whole float such as 1.0, which JSON Schema counts as an integer, to an int. Return other values
    unchanged.
    """
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _uuid(value: Any) -> str | None:
    if value is None:
        return None
    if isinstance(value, str) and is_uuid(value):
        return value.lower()
    raise BadRequest(f"Invalid image id format: {value!r} is not a UUID")


def _tags(value: Any, present: Sequence[str] = ()) -> list[str]:
    if not isinstance(value, list) or not all(isinstance(tag, str) for tag in value):
        raise BadRequest("tags must be a list of strings")
    return [tag for tag in dict.fromkeys(value) if tag or tag in present]  # an empty field of a form becomes [""]


def _refuse_read_only(name: str) -> None:
    if name in READ_ONLY:
        raise Forbidden(f"Attribute '{name}' is read-only.")
    if name.startswith(RESERVED_PREFIX):
        raise Forbidden(f"Attribute '{name}' is reserved.")


def _is_unset_reference(name: str, value: Any) -> bool:
    """Return whether a property that refers to an image (`kernel_id`, `ramdisk_id`) is null or empty, and so counts as
    unset. Return False for other properties.

    Raises BadRequest if such a reference is not a UUID: Nova would fail to boot any server from the image.
    """
    pattern = USUAL_PROPERTIES.get(name, {}).get("pattern")
    if pattern is None or value in (None, ""):
        return pattern is not None
    if not isinstance(value, str) or re.fullmatch(pattern, value) is None:
        raise BadRequest(f"Invalid value {value!r:.60} for {name}: it must be the ID of an image, or null")
    return False


def parse_patch(content_type: str, body: Any, image: Image, limits: Limits) -> Changes:
    """Parse the body of a PATCH, and return the changes that it makes to `image`.

    Raises BadRequest, BodyTooLarge, Conflict, Forbidden, UnsupportedMediaType.
    """
    if content_type not in (PATCH_V21, PATCH_V20):
        raise UnsupportedMediaType(f"PATCH takes Content-Type {PATCH_V21}, not {content_type or 'none'}")
    if not isinstance(body, list):
        raise BadRequest("Request body must be a JSON array of operation objects.")
    if len(body) > limits.patch_operations_max:
        raise BodyTooLarge(f"a PATCH can have at most {limits.patch_operations_max} operations")
    editor = _Editor(image)
    for operation in body:
        editor.apply(*_operation(content_type, operation))
    return Changes(editor.set, sorted(editor.unset))


def _operation(content_type: str, operation: Any) -> tuple[str, str, Any]:
    """Parse one JSON Patch operation into (verb, attribute name, value). Raises BadRequest."""
    if not isinstance(operation, dict):
        raise BadRequest("Operations must be JSON objects.")
    if content_type == PATCH_V20:
        verb = next((v for v in OPERATIONS if v in operation), None)
        path = operation.get(verb) if verb else None
    else:
        verb = operation.get("op")
        path = operation.get("path")
    if verb not in OPERATIONS:
        raise BadRequest(f"Operations must be one of add, remove, replace, not {verb!r}")
    if verb != "remove" and "value" not in operation:
        raise BadRequest(f'Operation "{verb}" requires a member named "value".')
    return verb, _pointer(path), operation.get("value")


def _pointer(path: Any) -> str:
    """Return the name of the attribute that a JSON pointer refers to. Only pointers below `/locations` may have more
    than one segment.
    """
    if not isinstance(path, str) or not path.startswith("/"):
        raise BadRequest(f"Pointer {path!r} must start with '/'.")
    name = "locations" if path.startswith("/locations/") else path[1:]
    if not name or "/" in name:
        raise BadRequest(f"Pointer {path!r} does not name an attribute of the image.")
    if "~" in name.replace("~0", "").replace("~1", ""):
        raise BadRequest(f"Pointer {path!r} contains '~' not part of a recognized escape sequence.")
    return name.replace("~1", "/").replace("~0", "~")


class _Editor:
    """Applies JSON Patch operations in order, and collects their net effect on an image in `set` and `unset`."""

    def __init__(self, image: Image) -> None:
        self._present = frozenset(image["properties"])
        self._properties = dict(image["properties"])
        self._present_tags = image["tags"]
        self.set: dict[str, Any] = {}
        self.unset: set[str] = set()

    def apply(self, verb: str, name: str, value: Any) -> None:
        if name in _CHANGED_BY_COPIES:
            return
        if (verb, name) == ("add", NOVA_REFUSAL):  # as in `parse_create`
            return
        _refuse_read_only(name)
        if name == "tags":
            self._tags(verb, value)
        elif name in DEFAULTS:
            if verb == "remove":
                raise Forbidden(f"Property {name} may not be removed.")
            self.set[name] = _int_if_whole(value)
        else:
            self._property(verb, name, value)

    def _tags(self, verb: str, value: Any) -> None:
        self.set["tags"] = [] if verb == "remove" else _tags(value, self._present_tags)

    def _property(self, verb: str, name: str, value: Any) -> None:
        attribute = f"properties.{name}"
        if verb != "add" and name not in self._properties:
            raise Conflict(f"Property {name} does not exist.")
        if verb == "remove" or _is_unset_reference(name, value):
            self._properties.pop(name, None)
            self.set.pop(attribute, None)
            if name in self._present:  # otherwise this PATCH has added it
                self.unset.add(attribute)
            return
        self._properties[name] = value
        self.unset.discard(attribute)
        self.set[attribute] = value
