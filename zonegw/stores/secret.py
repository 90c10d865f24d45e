"""Secrets of data stores, each in a file."""

from pathlib import Path

from raftreg.service.typed_files import decoded
from zonegw.errors import ConfigError, DataUnavailable


def secret(path: Path | None) -> str:
    """The secret in the file. It is read at each call, so a change needs no restart. Raises DataUnavailable."""
    if path is None:
        return ""
    try:
        return decoded(path.read_bytes(), path).strip()
    except (OSError, ConfigError) as error:
        raise DataUnavailable("a data store can't be used now", cause=f"secret in {path}: {error}") from error
