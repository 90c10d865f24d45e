"""Reads the passwords and secret keys of data stores from files."""

from pathlib import Path

from raftreg.service.handwritten_files import read_text
from zonegw.errors import ConfigError, DataUnavailable


def read_secret(path: Path | None) -> str:
    """Read the secret from the file, or return "" without a path. Raises DataUnavailable.

    The file is read on each call, so a change needs no restart.
    """
    if path is None:
        return ""
    try:
        return read_text(path).strip()
    except (OSError, ConfigError) as error:
        raise DataUnavailable(
            "a data store is unavailable", cause=f"its secret in {path} can't be read: {error}"
        ) from error
