"""[key_manager] of zonegw.toml: the zone's Barbican, and the IDs that it has for other zones' certificates."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Literal
from uuid import UUID

from raftreg.service.human_values import keystone_form
from raftreg.service.printing import printable
from raftreg.service.settings import Amount, ConfigError, ExistingFile, Text, require
from zonegw.config.stores import Url


@dataclass(frozen=True, slots=True)
class KeyManagerConfig:
    """Settings for reaching the Barbican that this zone's Nova and Cinder use."""

    url: Url | None = None
    """URL of Barbican; default: the `key-manager` endpoint in Keystone's service catalogue."""
    region: Text | None = None
    """Region in which to look up Barbican without `url`. Required if Keystone lists Barbicans in several regions."""
    interface: Literal["public", "internal", "admin"] = "public"
    """Interface of the endpoint to look up in Keystone's service catalogue without `url`."""
    ca_file: ExistingFile | None = None
    """CA certificates for verifying Barbican's TLS certificate; default: those of the system."""
    wait_max_s: Amount = 10
    """How long a request waits for Barbican."""
    certificates: dict[str, str] = field(default_factory=dict)
    """Maps the ID of a signing certificate in this zone's Barbican to the ID that images in the catalogue name."""

    def __post_init__(self) -> None:
        pairs = [(_secret_id(local, local), _secret_id(local, shared)) for local, shared in self.certificates.items()]
        counts = Counter(secret_id for pair in pairs for secret_id in set(pair))
        twice = ", ".join(secret_id for secret_id, count in counts.items() if count > 1)
        require((not twice, f"key_manager.certificates names {twice} twice: each ID can be in one line only"))
        object.__setattr__(self, "certificates", dict(pairs))


def _secret_id(line: str, typed: str) -> str:
    """Normalize a certificate's UUID to Barbican's spelling. If `typed` is no UUID, raise a ConfigError that names the
    map's entry `line`.
    """
    if (digits := keystone_form(typed)) is None:
        raise ConfigError(
            f"key_manager.certificates.{printable(line)}: {typed!r} is not a UUID; write the last part of the "
            "certificate's `Secret href`, which `openstack secret list` prints"
        )
    return str(UUID(digits))
