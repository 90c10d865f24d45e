"""Handles pipelined writes: those that a gateway sends before it has the responses to earlier updates of the image.

Such a write lists the sequence numbers of these updates, its *predecessors*, in `follows`. Apply then decides as the
gateway would have after their responses: it refuses the write if a predecessor was refused, and otherwise doesn't count
the predecessors' changes as conflicts.
"""

from typing import cast

from raftreg.state.context import Context, Refused
from raftreg.state.schema import DeleteImage, ImageWritten, Session, UpdateImage


def require_applied(ctx: Context, command: UpdateImage | DeleteImage, session: Session | None) -> set[tuple[int, int]]:
    """Refuse a pipelined write unless all earlier operations that it lists in `follows` were applied.

    Return the (image number, version) that each of these operations produced.
    """
    made = set()
    for sequence in command.get("follows", ()):
        if session is None:
            raise Refused("invalid", "`follows` is possible only inside a gateway's session")
        stored = ctx.session_result(session["session"], sequence)
        if stored is None or "ok" not in stored.result:
            raise Refused(
                "predecessor_refused",
                f"this write depends on operation {sequence} of its session, which was refused or is too old to tell",
            )
        written = cast(ImageWritten, stored.result["ok"])
        made.add((written["number"], written["version"]))
    return made
