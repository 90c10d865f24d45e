"""Placement and Nova of one zone, with one compute host."""

from __future__ import annotations

import configparser
import shlex
import shutil
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from chaos.cluster import ceph as cephs
from chaos.cluster.ports import HOST, Reservation
from chaos.cluster.processes import ProcessError
from ops.cloud.libvirt import Libvirt
from ops.cloud.machine import DEBIAN_MODULES, WAIT_MAX_S, Machine
from ops.cloud.mariadb import MariaDb
from ops.dev import setup
from ops.dev.keystone import PASSWORD

Settings = Mapping[str, Mapping[str, object]]
"""Options by section, as in nova.conf."""

USER = "nova"
_SERVE = (str(setup.OPENSTACK.python), "-P", str(Path(__file__).with_name("serve.py")))
_DATABASES = ("placement", "api", "nova", "nova_cell0")
# Where the services differ from their defaults for no reason but this small and busy machine.
_BUSY_MACHINE: Settings = {
    "DEFAULT": {"rpc_response_timeout": int(WAIT_MAX_S), "service_down_time": 3600, "report_interval": 60},
    "oslo_messaging_rabbit": {"heartbeat_timeout_threshold": 0},
    "oslo_messaging_notifications": {"driver": "noop"},
}
# Likewise for Nova alone. [glance] has the defaults.
_SMALL_NOVA: Settings = {
    "DEFAULT": {
        "my_ip": HOST,
        # Neutron has no agent that would report a port as plugged.
        "vif_plugging_timeout": 0,
        "vif_plugging_is_fatal": False,
        "initial_cpu_allocation_ratio": 100,
        "periodic_fuzzy_delay": 0,
        # The guest ignores the power button.
        "shutdown_timeout": 1,
        # A guest uses a hundredth of its flavor's disk.
        "initial_disk_allocation_ratio": 100,
    },
    "conductor": {"workers": 1},
    "scheduler": {"workers": 1, "discover_hosts_in_cells_interval": 3},
    "libvirt": {"virt_type": "qemu", "cpu_mode": "none"},
    "vnc": {"enabled": False},
}


@dataclass(frozen=True)
class Site:
    """What the services of a zone share. `directory` is Nova's. `sockets` is a private directory with a short path."""

    zone: str
    directory: Path
    sockets: Path
    logs: Path
    database: MariaDb
    transport_url: str
    auth_url: str

    @property
    def account(self) -> dict[str, str]:
        """The login of all services."""
        return {
            "auth_type": "password", "auth_url": self.auth_url, "region_name": self.zone, "username": USER,
            "password": PASSWORD, "project_name": "service",
            "user_domain_id": "default", "project_domain_id": "default",
        }  # fmt: skip


class Nova:
    """Nova, Placement and libvirt of one zone. The processes end with `stack`. Guests can use disks in `ceph`."""

    def __init__(self, site: Site, stack: ExitStack, ceph: cephs.Ceph | None, *settings: Settings) -> None:
        self._site = site
        zone = site.zone
        self._api = Reservation()
        self._placement = Reservation()
        stack.callback(self._api.release)
        stack.callback(self._placement.release)
        self.url = f"http://{self._api.address}/v2.1"
        self.placement_url = f"http://{self._placement.address}"
        self.instances = site.directory / "instances"
        self.instances.mkdir(parents=True)
        self._compute_log = site.logs / f"{zone}-nova-compute.log"
        self._libvirt = Libvirt(f"{zone}-libvirt", site.sockets / zone, site.logs)
        if ceph:
            self._libvirt.add_secret(ceph, USER)
        self._configure(_SMALL_NOVA, *settings)
        env = {"PYTHONPATH": str(self._bindings()), "OS_NOVA_DISABLE_EVENTLET_PATCHING": "true"}
        arguments = {"placement": [self._placement.address], "nova": [self._api.address, f"{site.logs}/{zone}-nova"]}
        self._placement_process, self.process = (
            Machine(
                f"{zone}-{name}", [*_SERVE, name, site.directory, *more], log=site.logs / f"{zone}-{name}.log", env=env
            )
            for name, more in arguments.items()
        )
        self.processes = (self._libvirt.process, self._placement_process, self.process)
        for process in self.processes:
            stack.callback(process.kill)

    def prepare(self) -> None:
        """Start libvirt and Placement, which need only the database. Raises ProcessError."""
        self._site.database.execute(*(f"CREATE DATABASE {self._site.zone}_{name}" for name in _DATABASES))
        self._placement_process.start()
        self._libvirt.start()
        self._placement_process.wait_listening(self._placement.address, WAIT_MAX_S)

    def repeated_uploads(self) -> int:
        """Return how often the compute service has repeated the upload of an image."""
        return self._compute_log.read_text(errors="replace").count("for 'upload', retrying")

    def check_host(self) -> None:
        """Raise ProcessError if the compute service can't report its host. The service itself would retry forever."""
        if self._compute_log.exists() and b"Error updating resources" in self._compute_log.read_bytes():
            raise ProcessError(f"Nova can't report its host; see {self._compute_log}")

    def destroy(self) -> None:
        """Kill the services and the guests, and erase their disks and databases."""
        for process in reversed(self.processes):
            process.kill()
        shutil.rmtree(self._site.directory)
        self._site.database.execute(*(f"DROP DATABASE {self._site.zone}_{name}" for name in _DATABASES))

    def _bindings(self) -> Path:
        """Return a directory with only Debian's modules for libvirt and Ceph. Its others would hide the locked
        versions.
        """
        linked = cephs.bindings(self._site.directory)
        for module in DEBIAN_MODULES.glob("libvirt*"):
            (linked / module.name).symlink_to(module)
        return linked

    def _configure(self, *settings: Settings) -> None:
        site = self._site
        file = self._site.directory / "nova.conf"
        placement, api, main, _ = (site.database.url(f"{site.zone}_{name}") for name in _DATABASES)
        account = site.account
        database = {"placement_database": {"connection": placement, "sync_on_startup": True}}
        configure(site.directory / "placement.conf", site, database)
        own: Settings = {
            "DEFAULT": {"compute_driver": "libvirt.LibvirtDriver"},
            "api_database": {"connection": api},
            "database": {"connection": main},
            "placement": account,
            "neutron": account,
            "cinder": account | {"catalog_info": "block-storage::publicURL", "os_region_name": site.zone},
            "libvirt": {"connection_uri": self._libvirt.uri},
            "nova_sys_admin": {"helper_command": privsep_command(file)},
        }
        configure(file, site, own, *settings)
        shutil.copy(setup.OPENSTACK.path / "etc" / "nova" / "api-paste.ini", site.directory)


def disks_in(ceph: cephs.Ceph, zone: str) -> Settings:
    """Return nova's settings for root disks in Ceph, as docs/guide/ceph.md describes."""
    options = {
        "images_type": "rbd", "images_rbd_pool": "vms", "images_rbd_ceph_conf": ceph.conf, "rbd_user": USER,
        "rbd_secret_uuid": ceph.fsid, "images_rbd_glance_store_name": f"{zone}.{ceph.store()['name']}",
    }  # fmt: skip
    return {"libvirt": options}


def serve_command(*arguments: object) -> list[str]:
    return [*_SERVE, *map(str, arguments)]


def privsep_command(file: Path) -> str:
    """Return the command that starts oslo.privsep's helper without sudo."""
    return shlex.join(["env", *serve_command("privsep", f"--config-file={file}")])


def configure(file: Path, site: Site, *settings: Settings) -> None:
    """Write a service's configuration file: `settings` on top of those that all services of the zone share."""
    common: Settings = {
        "DEFAULT": {"host": f"{site.zone}-host", "state_path": file.parent, "transport_url": site.transport_url},
        "keystone_authtoken": site.account | {"interface": "public", "service_token_roles_required": "true"},
        "service_user": site.account | {"send_service_user_token": "true"},
        "barbican": {"auth_endpoint": site.auth_url, "barbican_region_name": site.zone},
        "oslo_concurrency": {"lock_path": file.parent / "locks"},
    }
    _write(file, common, _BUSY_MACHINE, *settings)


def _write(file: Path, *layers: Settings) -> None:
    """Write an INI file. A later layer overrides an earlier one."""
    parser = configparser.ConfigParser(interpolation=None)
    for layer in ({"DEFAULT": {"use_stderr": True}}, *layers):
        parser.read_dict(layer)
    with file.open("w") as written:
        parser.write(written)
