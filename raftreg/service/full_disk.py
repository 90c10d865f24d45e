"""Recognises a full disk as the cause of a failed commit. LMDB reports a short write as an I/O error."""

import shutil
from pathlib import Path

# The commit of the largest entries needs about so much.
_COMMIT_BYTES = 16 << 20


def full_disk_problem(path: Path) -> str | None:
    """Return a sentence for the operator if the disk of `path` may be too full for a commit."""
    try:
        free_bytes = shutil.disk_usage(path).free
    except OSError:
        return None
    if free_bytes >= _COMMIT_BYTES:
        return None
    return (
        f"the disk of {path} is full ({free_bytes} bytes are left). No acknowledged write is lost: free some space, "
        "and start this process again"
    )
