"""The settings of `zonegw.toml` with which a command reaches the running gateway.

Reading all settings takes longer than most commands do, because it compiles the policy.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from raftreg.service.settings import ExistingFile, File, Key, base_of, find, in_toml, read, read_toml
from zonegw.config.group import Address

CA_FILE = "images-ca.pem"
"""The name of the file with the CA of a generated certificate. It lies beside `images.tls_cert`."""


@dataclass(frozen=True, slots=True)
class Addresses:
    """Where a gateway has its operator socket and its Images API. `zonegw.config.gateway.Config` describes the keys."""

    data_dir: File
    listen: Annotated[Address, Key("images.listen")]
    tls_cert: Annotated[ExistingFile | None, Key("images.tls_cert")] = None

    @property
    def url(self) -> str:
        """The URL of the Images API at its listen address."""
        host, port = self.listen
        scheme = "https" if self.tls_cert else "http"
        return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"


def load(path: Path) -> Addresses:
    """Read the addresses from a gateway's configuration file, and ignore all other settings. Raises ConfigError."""
    raw = read_toml(path)
    images = {key: find(raw, f"images.{key}") for key in ("listen", "tls_cert")}
    with in_toml(path):
        return read(Addresses, {"data_dir": raw.get("data_dir"), "images": images}, base_of(path))
