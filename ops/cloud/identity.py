"""The Keystones of the cloud, in one of three ways: their users, their catalogues, and the gateways' settings."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import ExitStack
from enum import StrEnum
from pathlib import Path

from chaos.cluster.links import Links
from ops.cloud import nova
from ops.dev.keystone import PASSWORD, PROJECT, USER, Keystone
from raftreg.service.settings import to_toml

# The project of each tenant.
TENANTS = {"alice": "demo", "bob": "shop"}
PROJECTS = {USER: PROJECT, **TENANTS}
LINK = "central-keystone"
# With this role, a gateway can ask whether the owners of its copies exist.
_SYSTEM_READER = (("users", "zonegw"), ("roles", "reader"))


class KeystoneLayout(StrEnum):
    """How the zones get their tokens."""

    COMMON = "common"
    """A Keystone in each zone, with the same project IDs."""
    SEPARATE = "separate"
    """A Keystone in each zone, with its own IDs, which the gateways map to those of the first zone."""
    CENTRAL = "central"
    """One Keystone in the last zone. The others lose it when they are partitioned."""


class Identity:
    """The Keystones of a cloud. Their processes end with `stack`.

    `keystones` and `urls` have an entry for each zone, and `own` for each zone that runs a Keystone.
    """

    def __init__(
        self,
        layout: KeystoneLayout,
        directories: Mapping[str, Path],
        token_life_s: int,
        links: Links,
        stack: ExitStack,
        *,
        rescopes: bool,
    ) -> None:
        self.layout = layout
        self._links = links
        *others, last = directories
        self.own = {
            zone: Keystone(directories[zone], token_life_s) for zone in ([last] if self.is_central else directories)
        }
        for keystone in self.own.values():
            stack.callback(keystone.release)
            stack.callback(keystone.stop)
            with (keystone.directory / "keystone.conf").open("a") as file:
                file.write(f"[token]\nallow_rescope_scoped_token = {rescopes}\n")
        self.keystones = {zone: self.own.get(zone, self.own[last]) for zone in directories}
        self.urls = {zone: keystone.auth_url for zone, keystone in self.own.items()}
        if self.is_central:
            self.urls |= dict.fromkeys(others, f"http://{links.create(LINK, self.own[last].address)}/v3")
        self._ids: dict[str, dict[str, str]] = {}

    @property
    def is_central(self) -> bool:
        return self.layout is KeystoneLayout.CENTRAL

    def add_users(self) -> None:
        """Create the accounts of services and tenants in the running Keystones."""
        for zone, keystone in self.own.items():
            keystone.add_user("zonegw", "service", "service")
            user, role = (keystone.ask("GET", f"{kind}?name={name}")[kind][0]["id"] for kind, name in _SYSTEM_READER)
            keystone.ask("PUT", f"system/users/{user}/roles/{role}")
            keystone.add_user(nova.USER, "service", "admin", "service")
            if self.layout is KeystoneLayout.COMMON:
                for project, common_id in self._first_ids.items():
                    keystone.manage("project_setup", "--project-name", project, "--project-id", common_id)
            self._ids[zone] = {project: keystone.add_user(user, project, "member") for user, project in TENANTS.items()}

    def project_id(self, zone: str, name: str) -> str:
        """Return the ID of a tenant's project in the zone."""
        return self._ids.get(zone, self._first_ids)[name]

    @property
    def _first_ids(self) -> dict[str, str]:
        return next(iter(self._ids.values()), {})

    def offer(self, zone: str, **urls: str) -> None:
        """Add the zone's services to its catalogue, by type. Nova finds Keystone there too."""
        for kind, url in (urls if zone in self.own else {"identity": self.urls[zone], **urls}).items():
            self.keystones[zone].offer(kind, kind, public=url, internal=url, region=zone)

    def configure_gateway(self, zone: str, config: Path) -> None:
        """Let a gateway of the zone accept its tokens."""
        self.keystones[zone].accepted_by(config, url=self.urls[zone])
        local = self._ids.get(zone, {})
        if mapped := {local[name]: first for name, first in self._first_ids.items() if local.get(name, first) != first}:
            with config.open("a") as file:
                file.write(to_toml({"auth": {"projects": mapped}}))

    def nova_settings(self, zone: str) -> nova.Settings:
        """Return the options that name the region in nova.conf, which only a catalogue with several regions needs."""
        return {section: {"region_name": zone} for section in ("glance", "keystone") if self.is_central}

    def write_clouds_yaml(self, file: Path) -> None:
        """Write a clouds.yaml with an entry ZONE-USER for each zone and user."""
        common = {"password": PASSWORD, "user_domain_id": "default", "project_domain_id": "default"}
        clouds = {
            f"{zone}-{user}": {
                "region_name": zone,
                "auth": {"auth_url": url, "username": user, "project_name": project, **common},
            }
            for zone, url in self.urls.items()
            for user, project in PROJECTS.items()
        }
        file.write_text(json.dumps({"clouds": clouds}, indent=2))

    def cut(self) -> None:
        """Partition the central Keystone from the other zones. Connections are refused, as Nova would wait forever."""
        if self.is_central:
            self._links.cut(LINK)

    def heal(self) -> None:
        if self.is_central:
            self._links.heal(LINK)
