"""The command that stores metadata definitions, which describe the properties of images, flavors and volumes.

A namespace is one row with all that is in it, so that a change of any part is one command with one revision.
"""

from __future__ import annotations

from raftreg.state.context import Context, Refused
from raftreg.state.encoding.tables import METADEFS, metadef_key, pack, prefix_end
from raftreg.state.schema import Metadef, MetadefSet, SetMetadef
from raftreg.state.validators.definitions import METADEFS_MAX


def set_metadef(ctx: Context, command: SetMetadef) -> MetadefSet:
    """Create, replace or delete a namespace of metadata definitions. Setting its present content changes nothing."""
    name = command["namespace"]
    definition = command["definition"]
    base = command.get("base_revision")
    old: Metadef | None = ctx.row(metadef_key(name))
    stored = 0 if old is None else old["revision"]
    if base not in (None, stored):
        state = f"was last changed at revision {stored}" if stored else "does not exist"
        raise Refused("conflict", f"namespace {name} {state}, not as expected at revision {base}", revision=stored)
    # Compared as stored: 1, 1.0 and true are equal in Python.
    if pack(definition) == pack(None if old is None else old["definition"]):
        return {"namespace": name, "changed": False, "revision": ctx.head.revision}
    if old is None and ctx.view.count(METADEFS, prefix_end(METADEFS)) >= METADEFS_MAX:
        raise Refused("too_many_metadefs", f"there are {METADEFS_MAX} namespaces, which is the most: delete one")
    revision = ctx.next_revision()
    fields: dict[str, object] = {"namespace": name}
    if old is not None:
        fields["before"] = {field: old["definition"].get(field) for field in ("owner", "visibility")}
    if definition is None:
        ctx.delete(metadef_key(name))
        ctx.record("metadef", command, {**fields, "metadef": None})
        return {"namespace": name, "changed": True, "revision": revision}
    new: Metadef = {
        "namespace": name,
        "revision": revision,
        "created_at": ctx.time_us if old is None else old["created_at"],
        "updated_at": ctx.time_us,
        "definition": definition,
    }
    packed = pack(new)
    ctx.put(metadef_key(name), packed)
    ctx.record("metadef", command, fields, "metadef", packed)
    return {"namespace": name, "changed": True, "revision": revision}
