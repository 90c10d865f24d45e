"""Writes the files that set up a gateway, most of which hold secrets."""

import os
from pathlib import Path

from zonegw.config.addresses import CA_FILE


def write_files(directory: Path, files: dict[str, bytes]) -> None:
    """Write each file into `directory` atomically, in order. If run as root, give the files to the directory's owner.

    The mode is 0600. Only the Images API's CA is readable by all, since its copies are for other users.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    owner = directory.stat()

    def hand_over(path: Path) -> None:
        if os.geteuid() == 0:
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)

    for name, content in files.items():
        file = directory / name
        if not file.parent.exists():
            file.parent.mkdir(mode=0o700)
            hand_over(file.parent)
        fresh = file.with_name(f".{file.name}.new")
        fresh.unlink(missing_ok=True)
        mode = 0o644 if file.name == CA_FILE else 0o600
        with open(os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as out:
            out.write(content)
            out.flush()
            os.fsync(out.fileno())
        hand_over(fresh)
        fresh.replace(file)
