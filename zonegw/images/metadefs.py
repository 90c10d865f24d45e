"""Use cases of metadata definitions, which tell clients what properties images, flavors and volumes can have.

Reads work offline. Writes need the registry: each replaces a namespace as a whole, on condition that it is still as it
was read, so that writes of two zones never undo each other.
"""

import asyncio
import contextlib
import copy
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from raftreg.listeners import time_slices
from zonegw.access.identity import Identity
from zonegw.access.ownership import require_owner
from zonegw.database import metadefs
from zonegw.database.subsystem import Database
from zonegw.errors import (
    BadRequest,
    Conflict,
    Degraded,
    Forbidden,
    NotFound,
    OutcomeUnknown,
    RegistryAway,
    RegistryRefused,
)
from zonegw.images.events import Events
from zonegw.records import Access, Metadef, Position, Visibility

Document = dict[str, Any]
Edit = Callable[[Document], None]
"""A function that changes the definition of a namespace in place."""

# How often a write is tried while others change the same namespace.
ATTEMPTS_MAX = 5
_ADD_ACTIONS = {
    "objects": "add_metadef_object",
    "properties": "add_metadef_property",
    "tags": "add_metadef_tag",
    "resource_type_associations": "add_metadef_resource_type_association",
}


class MetadefLink(Protocol):
    """The part of the registry link that reads and writes metadata definitions."""

    @property
    def up(self) -> bool: ...

    async def metadef(self, namespace: str) -> Metadef | None: ...

    async def set_metadef(self, namespace: str, definition: Document | None, base_revision: int) -> int: ...


class Metadefs:
    """The use cases that read and change namespaces of metadata definitions.

    `reached(position)` waits until the changefeed has delivered that position.
    """

    def __init__(
        self,
        db: Database,
        registry: MetadefLink,
        reached: Callable[[Position], Awaitable[None]],
        events: Events | None,
    ) -> None:
        self._store = db.store
        self._catalogue = db.catalogue
        self._limits = db.config.limits
        self.policy = db.config.policy
        self._registry = registry
        self._reached = reached
        self._events = events

    # Reads.

    async def visible(self, who: Identity) -> list[Metadef]:
        """Return the namespaces that `who` may see, sorted by name."""
        rows = self._store.committed
        found = await time_slices.apply(lambda name: metadefs.get(rows(), name), metadefs.names(rows()))
        return [metadef for metadef in found if metadef is not None and self._may_see(who, metadef)]

    def show(self, who: Identity, namespace: str, *actions: str) -> Metadef:
        """Return the namespace after checking that `who` may perform all `actions` on it.

        Raises NotFound or Forbidden.
        """
        return self._authorize(who, namespace, metadefs.get(self._store.committed(), namespace), actions)

    def allows(self, who: Identity, metadef: Metadef, action: str) -> bool:
        return self.policy.allows(action, who, _access(metadef))

    def _may_see(self, who: Identity, metadef: Metadef) -> bool:
        """Return whether `who` may see the namespace.

        A private namespace is visible only to its owner and to administrators, even if the policy allows more.
        """
        access = _access(metadef)
        is_shown = access["visibility"] == "public" or access["owner"] == who.project or who.is_admin
        return is_shown and self.policy.allows("get_metadef_namespace", who, access)

    def _authorize(self, who: Identity, namespace: str, metadef: Metadef | None, actions: tuple[str, ...]) -> Metadef:
        if metadef is None or not self._may_see(who, metadef):
            raise NotFound(f"Metadata definition namespace={namespace} was not found.")
        for action in actions:
            self.policy.require(action, who, _access(metadef))
        return metadef

    # Writes.

    async def create(self, who: Identity, namespace: str, definition: Document) -> Metadef:
        """Create a namespace and return it. Raises Forbidden, or Conflict if the namespace exists."""
        self.policy.require("add_metadef_namespace", who)
        for part, action in _ADD_ACTIONS.items():
            if definition.get(part):
                self.policy.require(action, who)
        definition = {"owner": who.project, "visibility": "private", **definition}
        _check_new_owner(who, definition)
        return await self._write(namespace, None, definition)

    async def change(self, who: Identity, namespace: str, action: str, edit: Edit) -> Metadef:
        """Apply `edit` to a namespace's definition, and return the new namespace. Retry after concurrent changes.

        Raises NotFound, Forbidden, any error of `edit`, or Conflict after `ATTEMPTS_MAX` attempts.
        """
        for _ in range(ATTEMPTS_MAX):
            before = await self._writable(who, namespace, action)
            definition = copy.deepcopy(before["definition"])
            edit(definition)
            _check_new_owner(who, definition)
            with contextlib.suppress(Overtaken):
                return await self._write(namespace, before, definition, action)
        raise Conflict(f"Other clients are changing namespace {namespace}: try again")

    async def delete(self, who: Identity, namespace: str) -> None:
        """Delete a namespace with all that is in it. Raises NotFound, Forbidden."""
        before = await self._writable(who, namespace, "delete_metadef_namespace")
        check_unprotected(before["definition"])
        await self._write(namespace, before, None)

    async def _writable(self, who: Identity, namespace: str, action: str) -> Metadef:
        actions = ("delete_metadef_namespace", action) if action == "delete_metadef_tags" else (action,)
        metadef = self._authorize(who, namespace, await self._fetch_latest(namespace), actions)
        require_owner(action, who, _access(metadef), "namespace")
        return metadef

    async def _fetch_latest(self, namespace: str) -> Metadef | None:
        """Read the current namespace from the registry; return None if it doesn't exist."""
        self._check_link()
        try:
            return await self._registry.metadef(namespace)
        except RegistryRefused:  # no namespace can have such a name
            return None
        except RegistryAway as error:
            raise Degraded("the registry did not respond: nothing was changed", cause=error) from error

    def _check_link(self) -> None:
        if not self._registry.up:
            raise Degraded("the registry is unreachable, so metadata definitions can be read but not changed")

    async def _write(
        self, namespace: str, before: Metadef | None, definition: Document | None, action: str = ""
    ) -> Metadef:
        """Write the namespace's new `definition` to the registry, and wait briefly until this zone's readers see it.

        A `definition` of None deletes the namespace. Raises Overtaken if the registry's version is no longer `before`.
        """
        self._check_link()
        try:
            revision = await self._registry.set_metadef(namespace, definition, before["revision"] if before else 0)
        except RegistryAway as error:
            raise OutcomeUnknown(
                "the registry did not confirm the change: read the namespace to see its state"
            ) from error
        except RegistryRefused as refused:
            if refused.code == "conflict":
                raise Overtaken(f"Namespace {namespace} exists already, or has just been changed") from refused
            raise (BadRequest if refused.malformed else Conflict)(refused.message) from refused
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._limits.revision_wait_max_s):
                await self._reached((self._catalogue.epoch(self._store.committed()), revision))
        now = self._catalogue.now_us()
        after: Metadef = {
            "namespace": namespace,
            "revision": revision,
            "created_at": before["created_at"] if before else now,
            "updated_at": now,
            "definition": definition or {},
        }
        if self._events:
            self._events.namespace_changed(before, None if definition is None else after, action)
        return after


class Overtaken(Conflict):
    """A write to a namespace was refused, because the namespace already exists or has changed since it was read."""


def _check_new_owner(who: Identity, definition: Document) -> None:
    if definition.get("owner") != who.project and not who.is_admin:
        raise Forbidden("Only administrators can give a namespace to another project")


def _access(metadef: Metadef) -> Access:
    definition = metadef["definition"]
    visibility: Visibility = "public" if definition.get("visibility") == "public" else "private"
    return {"owner": definition.get("owner"), "visibility": visibility, "members": {}}


# The parts of a namespace are its objects, properties, tags and resource types. Names are unique within a part.


def items(definition: Document, part: str) -> list[Document]:
    """Return the items in one part of a namespace, such as its `objects` or `tags`. Each item includes its `name`."""
    if part == "properties":
        return [{**schema, "name": name} for name, schema in definition.get(part, {}).items()]
    found: list[Document] = definition.get(part, [])
    return found


def item(definition: Document, part: str, name: str) -> Document:
    """Return the item called `name` in one part of a namespace, such as its `objects`. Raises NotFound."""
    for entry in items(definition, part):
        if entry["name"] == name:
            return entry
    raise NotFound(f"This namespace has no {name!r:.100} among its {part}")


def add(definition: Document, part: str, new: list[Document]) -> None:
    """Add items to one part of a namespace, such as its `objects`. Raises Conflict if a name is already in use."""
    _set(definition, part, [*items(definition, part), *new])


def replace(definition: Document, part: str, name: str, new: Document) -> None:
    """Replace the namespace's item called `name` by `new`, which may have another name. Raises NotFound or Conflict."""
    old = item(definition, part, name)
    _set(definition, part, [new if entry == old else entry for entry in items(definition, part)])


def remove(definition: Document, part: str, name: str | None = None) -> None:
    """Remove the item called `name` from one part of a namespace, or all items of that part if `name` is None.

    Raises NotFound, or Forbidden if the namespace is protected.
    """
    check_unprotected(definition)
    removed = None if name is None else item(definition, part, name)
    _set(definition, part, [entry for entry in items(definition, part) if removed is not None and entry != removed])


def check_unprotected(definition: Document) -> None:
    """Raise Forbidden if the namespace is protected against deletion."""
    if definition.get("protected"):
        raise Forbidden("The namespace is protected: neither it nor its contents can be deleted")


def _set(definition: Document, part: str, new: list[Document]) -> None:
    names: set[str] = set()
    for entry in new:
        if entry["name"] in names:
            raise Conflict(f"This namespace has {entry['name']!r:.100} among its {part} already")
        names.add(entry["name"])
    if part != "properties":
        definition[part] = new
        return
    definition[part] = {entry["name"]: {key: value for key, value in entry.items() if key != "name"} for entry in new}
