"""Finds the image that a command names: by number, by UUID, or by the session operation that created it."""

from __future__ import annotations

from collections.abc import Mapping

from raftreg.state.context import Context, Refused
from raftreg.state.encoding.image_rows import unpack_image
from raftreg.state.encoding.tables import image_key, tombstone_key, uuid_key
from raftreg.state.history import archived
from raftreg.state.schema import Image, ImageRef, Session, Tombstone
from raftreg.state.validators.values import NUMBER_MAX


def find_image(ctx: Context, ref: ImageRef, session: Session | None) -> tuple[bytes, Image]:
    """Return the stored row and the decoded image that `ref` names.

    Raises Refused if the image is unknown or deleted, or if the number and the UUID belong to different images.
    """
    number = _number_of(ctx, ref, session)
    packed = ctx.get(image_key(number))
    if packed is None:
        tombstone: Tombstone | None = ctx.row(tombstone_key(number))
        if tombstone is None:
            _refuse_archived(ctx, ref, number)
            raise Refused("image_not_found", f"no image has {_describe_ref(ref)}")
        _require_same(tombstone, ref)
        raise Refused(
            "image_deleted",
            f"the image with {_describe_ref(ref)} was deleted",
            number=number,
            uuid=tombstone["uuid"],
            version=tombstone["version"],
            revision=tombstone["revision"],
        )
    image = unpack_image(packed)
    _require_same(image, ref)
    return packed, image


def _refuse_archived(ctx: Context, ref: ImageRef, number: int) -> None:
    remains = archived.by_uuid(ctx.view, ref["uuid"]) if "uuid" in ref else None
    if remains is None:
        remains = archived.find(ctx.view, {"number": number})
    if remains is not None:
        _require_same(remains._asdict(), ref)
        raise Refused(
            "image_deleted", f"the image with {_describe_ref(ref)} was deleted", **remains._asdict(), version=None
        )


def _number_of(ctx: Context, ref: ImageRef, session: Session | None) -> int:
    if "sequence" in ref:
        return _created_by(ctx, ref["sequence"], session)
    number = ref.get("number")
    if "uuid" not in ref:
        assert number is not None
        return number
    packed_number = ctx.get(uuid_key(ref["uuid"]))
    if packed_number is not None:
        return int.from_bytes(packed_number, "big")
    # With a number, `_require_same` finds the mismatch.
    return NUMBER_MAX + 1 if number is None else number


def _created_by(ctx: Context, sequence: int, session: Session | None) -> int:
    if session is None:
        raise Refused("invalid", "an image is named by sequence only inside its gateway's session")
    stored = ctx.session_result(session["session"], sequence)
    if stored is not None and "ok" in stored.result:
        ok = stored.result["ok"]
        if "image" in ok and ok["version"] == 1:
            return ok["number"]
    raise Refused("image_not_found", f"operation {sequence} of this session created no image, or is too old to tell")


def _require_same(image: Mapping[str, object], ref: ImageRef) -> None:
    if ref.get("number", image["number"]) != image["number"] or ref.get("uuid", image["uuid"]) != image["uuid"]:
        raise Refused(
            "image_mismatch",
            f"{_describe_ref(ref)} are not the same image; name it by one of them",
            number=ref.get("number"),
            uuid=ref.get("uuid"),
        )


def _describe_ref(ref: ImageRef) -> str:
    return " and ".join(f"{kind} {value}" for kind, value in ref.items())
