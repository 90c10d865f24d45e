"""Patches Nova's compute drivers for this cloud. `serve` runs this file in the compute service's process.

Guests get no network card for their ports, which would need devices of the machine. The fake driver, which has no
guests, uploads a small image as a snapshot, and fails or hangs if a server's metadata say so.
"""

from __future__ import annotations

import functools
import importlib
import io
import subprocess
import tempfile
import time
from typing import Any

_libvirt = importlib.import_module("nova.virt.libvirt.driver").LibvirtDriver
_fake = importlib.import_module("nova.virt.fake").FakeDriver
_guest_xml = _libvirt._get_guest_xml
_add_agent = _libvirt._add_qga_device
_init_host = _fake.init_host
_spawn = _fake.spawn


def _wait_for_ports(networks: Any) -> None:
    """Wait until Nova has bound the ports in the background. The first use of their list does that, or raises."""
    list(networks or ())


def _xml_without_cards(driver: Any, context: Any, instance: Any, networks: Any, *more: Any, **options: Any) -> Any:
    _wait_for_ports(networks)
    return _guest_xml(driver, context, instance, [], *more, **options)


def _add_private_agent(driver: Any, guest: Any, instance: Any) -> None:
    """Add the guest agent's device, with its socket beside libvirt's instead of in the machine's /var/lib/libvirt."""
    _add_agent(driver, guest, instance)
    guest.devices[-1].source_path = f"{driver._uri().partition('socket=')[2]}-{instance.name}"


def _fake_init_host(driver: Any, host: str) -> None:
    """Initialize the host, and stop each build from asking Placement about all its servers for their PCI devices."""
    _init_host(driver, host)
    placement = importlib.import_module("nova.scheduler.client.report").SchedulerReportClient
    placement.get_allocations_for_provider_tree = lambda *_: {}


def _fail_if_asked(driver: Any, instance: Any, step: str) -> None:
    if instance.metadata.get("fail") == f"{step} on {driver._host}":
        raise RuntimeError(f"the fake driver fails at this {step}")


def _fake_spawn(driver: Any, context: Any, instance: Any, *more: Any, **options: Any) -> None:
    _wait_for_ports(options.get("network_info"))
    _fail_if_asked(driver, instance, "spawn")
    _spawn(driver, context, instance, *more, **options)


@functools.cache
def _empty_disk() -> bytes:
    with tempfile.NamedTemporaryFile() as file:
        subprocess.run(
            ["qemu-img", "create", "-q", "-f", "qcow2", "-o", "cluster_size=512", file.name, "1M"], check=True
        )
        return file.read()


def _fake_snapshot(driver: Any, context: Any, instance: Any, image: str, update_task_state: Any) -> None:
    update_task_state(task_state="image_uploading")
    _fail_if_asked(driver, instance, "snapshot")
    while instance.get_by_uuid(context, instance.uuid, ["metadata"]).metadata.get("hang") == "snapshot":
        time.sleep(0.5)
    data = io.BytesIO(_empty_disk())
    fields = {"disk_format": "qcow2", "container_format": "bare", "properties": {"owner_id": instance.project_id}}
    importlib.import_module("nova.image.glance").API().update(context, image, fields, data)


_libvirt._get_guest_xml = _xml_without_cards
_libvirt.plug_vifs = _libvirt._unplug_vifs = lambda *_, **__: None
_libvirt.get_volume_connector = lambda *_: {"host": "local"}  # or it would examine the machine's storage adapters
_libvirt._add_qga_device = _add_private_agent
_fake.init_host = _fake_init_host
_fake.spawn = _fake_spawn
_fake.snapshot = _fake_snapshot
