"""Neutron and Cinder of one zone. Neutron has no agents, so no packet flows. Cinder keeps its volumes in Ceph."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from chaos.cluster import ceph as cephs
from chaos.cluster.ports import HOST, Reservation
from ops.cloud.machine import Machine
from ops.cloud.nova import USER, Settings, Site, configure, privsep_command, serve_command
from ops.cloud.ovn import Ovn
from ops.dev import setup

_ETC = setup.OPENSTACK.path / "etc"
_NEUTRON: Settings = {
    "DEFAULT": {"core_plugin": "ml2", "dhcp_agent_notification": False, "rpc_workers": 0},
    "ml2": {"extension_drivers": "port_security"},
}
_UNWIRED_DRIVER: Settings = {
    "DEFAULT": {"service_plugins": "router"},
    "ml2": {"mechanism_drivers": "unwired", "type_drivers": "flat,vxlan", "tenant_network_types": "vxlan"},
    "ml2_type_vxlan": {"vni_ranges": "1:1000"},
}
_OVN_DRIVER: Settings = {
    "DEFAULT": {"service_plugins": "ovn-router"},
    "ml2": {"mechanism_drivers": "ovn", "type_drivers": "flat,geneve", "tenant_network_types": "geneve"},
    "ml2_type_geneve": {"vni_ranges": "1:1000", "max_header_size": 38},
    # As in production, a port for the metadata service then takes an address in each IPv4 subnet with DHCP.
    "ovn": {"ovn_metadata_enabled": True},
}


class Service(Machine):
    """All processes of one service, which end with `stack`. `wrapper` comes before their command."""

    def __init__(self, name: str, site: Site, stack: ExitStack, wrapper: Sequence[object] = ()) -> None:
        self._site = site
        self._service = name
        self._database = f"{site.zone}_{name}"
        self._directory = directory = site.directory.with_name(name)
        self._modules = cephs.bindings(directory)
        stack.callback((port := Reservation()).release)
        self.address = port.address
        self.url = f"http://{port.address}"
        log_prefix = f"{site.logs}/{site.zone}-{name}"
        env = {"PYTHONPATH": str(self._modules), "XDG_CACHE_HOME": str(directory)}
        # Neutron elects its first worker by a file in TMPDIR, whose name is the same in each PID namespace. For
        # Cinder's sockets, this path may be too long.
        env |= {"TMPDIR": str(directory)} if name == "neutron" else {}
        command = [*wrapper, *serve_command(name, directory, port.address, log_prefix)]
        super().__init__(f"{site.zone}-{name}", command, log=Path(f"{log_prefix}.log"), env=env)
        stack.callback(self.kill)

    def _configure(self, *settings: Settings) -> None:
        own: Settings = {
            "DEFAULT": {"api_paste_config": _ETC / self._service / "api-paste.ini"},
            "database": {"connection": self._site.database.url(self._database)},
            "nova": self._site.account,
        }
        configure(self._directory / f"{self._service}.conf", self._site, own, *settings)

    def create_database(self) -> None:
        self._site.database.execute(f"CREATE DATABASE {self._database}")


class Neutron(Service):
    """Neutron's API with ML2, routers, port security and the default policy. Without `ovn`, its driver is `unwired`."""

    def __init__(self, site: Site, stack: ExitStack, ovn: Ovn | None) -> None:
        # Outside uWSGI and Apache, the OVN driver reads the number of API workers from this variable.
        super().__init__("neutron", site, stack, ("env", "ASGI_WORKERS=1") if ovn else ())
        if ovn:
            connections = {"ovn_nb_connection": ovn.remote, "ovn_sb_connection": ovn.remote}
            self._configure(_NEUTRON, _OVN_DRIVER, {"ovn": connections})
        else:
            self._configure(_NEUTRON, _UNWIRED_DRIVER)
            self._install_unwired_driver()

    def _install_unwired_driver(self) -> None:
        # Neutron finds a driver only by an entry point.
        shutil.copy(Path(__file__).with_name("unwired.py"), self._modules)
        (package := self._modules / "unwired-1.dist-info").mkdir()
        (package / "METADATA").write_text("Name: unwired\nVersion: 1\n")
        (package / "entry_points.txt").write_text("[neutron.ml2.mechanism_drivers]\nunwired = unwired:Driver\n")


class Cinder(Service):
    """Cinder's API, scheduler and volume service, with the volumes in `ceph`."""

    def __init__(self, site: Site, stack: ExitStack, ceph: cephs.Ceph) -> None:
        # For an upload, os-brick reads the key only from /etc/ceph. The mount is private to these processes.
        (keys := site.directory.with_name("cinder-keys")).mkdir()
        shutil.copy(ceph.keyring, keys / f"ceph.client.{USER}.keyring")
        super().__init__("cinder", site, stack, ("sh", "-c", 'mount --bind "$0" /etc/ceph && exec "$@"', keys))
        self.url += "/v3"
        general = {
            "enabled_backends": "ceph",
            "osapi_volume_listen": HOST,
            "osapi_volume_listen_port": self.address.rpartition(":")[2],
            "osapi_volume_workers": 1,
            "glance_catalog_info": "image::publicURL",
            "resource_query_filters_file": _ETC / "cinder" / "resource_filters.json",
        }
        backend = {
            "volume_driver": "cinder.volume.drivers.rbd.RBDDriver",
            "rbd_pool": "volumes",
            "rbd_ceph_conf": ceph.conf,
            "rbd_user": USER,
            "rbd_secret_uuid": ceph.fsid,
        }
        privsep = {"helper_command": privsep_command(self._directory / "cinder.conf")}
        self._configure({"DEFAULT": general, "ceph": backend, "cinder_sys_admin": privsep})
