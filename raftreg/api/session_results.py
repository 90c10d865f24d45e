"""Puts the images into the results of a gateway's writes, in the form that the gateway has asked for.

The state machine returns the whole image, and for a repeated write its current version. A gateway can use neither well:
the whole image may be a thousand times larger than the write, and only the version that the write produced can stand in
for that change of the changefeed.
"""

from typing import Any

from raftreg.model.restrictions import RestrictedZone
from raftreg.protocol.outlines import outline_of
from raftreg.state import queries
from raftreg.state.encoding.tables import View
from raftreg.state.schema import Image, ImageWritten


def with_written_image(result: Any, view: View, restricted: RestrictedZone | None, *, as_outline: bool) -> Any:
    """Return a session operation's result with the image as that operation left it, or with an outline of that image.

    A refusal loses its image. `restricted` has the rights of the caller's zone, if they are limited.
    """
    if "error" in result:
        return result
    taken = result["ok"]
    if "error" in taken["result"]:
        refusal = {name: value for name, value in taken["result"]["error"].items() if name != "image"}
        return {"ok": taken | {"result": {"error": refusal}}}
    written = taken["result"]["ok"]
    if "image" not in written:
        return result
    image = _image_as_written(written, view, restricted)
    if as_outline and image and image["revision"] == written["revision"]:
        return {"ok": taken | {"result": {"ok": written | {"image": None}}, "outline": outline_of(image)}}
    return {"ok": taken | {"result": {"ok": written | {"image": image}}}}


def _image_as_written(written: ImageWritten, view: View, restricted: RestrictedZone | None) -> Image | None:
    """Return the version of an image that a write produced; its current version if the changefeed has lost that.

    A restricted zone gets an earlier version only if it may read both.
    """
    current = written["image"]
    if current is None and restricted:
        return None
    if current is not None and current["revision"] == written["revision"]:
        return current
    for change in queries.changes_since(view, written["revision"] - 1, limit_rows=1, limit_bytes=1):
        is_this_write = change["revision"] == written["revision"]
        if is_this_write and change["kind"] == "image" and "image" in change:
            return current if restricted and not restricted.may_read(change["image"]) else change["image"]
    return current
