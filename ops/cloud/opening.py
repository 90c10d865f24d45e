"""Starts a cloud, and does what its operator does before the first tenant comes."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

from ops.cloud.cloud import HOME, OTHER, ZONES, Cloud, Plan
from ops.cloud.machine import POLL_S, WAIT_MAX_S
from ops.cloud.user import FLAVOR, User
from ops.dev.keystone import USER as ADMIN

IMAGE = "guest"
RULE = f"rule set backups --property image_type=backup --from {HOME} --to {OTHER} --keep 7d"


@contextlib.contextmanager
def running(base: Path, plan: Plan, say: Callable[[str], None] = print) -> Iterator[Cloud]:
    """Run a new cloud in `base`, with FLAVOR, the public IMAGE, which is uploaded in HOME, and RULE."""
    with contextlib.ExitStack() as stack:
        cloud = Cloud(base, plan, stack)
        cloud.start()
        say(f"  $ raftreg {RULE}")
        cloud.raftreg(RULE)
        kind = "raw" if plan.ceph else "qcow2"
        file = base / f"guest.{kind}"
        User(cloud, HOME, ADMIN, say).openstack(f"image create --public --disk-format {kind} --file '{file}' {IMAGE}")
        for zone in ZONES:
            _set_up_nova(User(cloud, zone, ADMIN))
            _wait_for_services(User(cloud, zone, ADMIN))
        yield cloud


def _wait_for_services(admin: User) -> None:
    for service in admin.cloud.services(admin.zone).values():
        service.wait_listening(service.address, WAIT_MAX_S)
    if cinder := admin.cloud.cinders.get(admin.zone):
        cinder.wait_for(lambda: admin.cinder("scheduler-stats/get_pools")["pools"], WAIT_MAX_S, 2 * POLL_S)


def _set_up_nova(admin: User) -> None:
    """Wait until Nova has a compute host, and create FLAVOR."""
    nova = admin.nova

    def has_host() -> bool:
        nova.check_host()
        try:
            offers = admin.ask(f"{nova.placement_url}/resource_providers?resources=VCPU:1")["resource_providers"]
            return bool(offers and admin.ask(f"{nova.url}/os-hypervisors")["hypervisors"])
        except OSError:
            return False

    nova.process.wait_for(has_host, WAIT_MAX_S, 2 * POLL_S)
    admin.ask(f"{nova.url}/flavors", {"flavor": {"name": FLAVOR, "vcpus": 1, "ram": 64, "disk": 1}})
