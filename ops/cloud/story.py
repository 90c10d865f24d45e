"""The story of `make cloud`: a server's life through outages to the loss of its zone.

Each step raises CloudError if its result is not the expected one.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator

from ops.cloud.cloud import HOME, OTHER, Cloud
from ops.cloud.guest import Report
from ops.cloud.opening import IMAGE
from ops.cloud.user import FLAVOR, User, check, until
from ops.dev.keystone import USER as ADMIN

SERVER = "web"
NETWORK = "private"
GROUP = "https"
ON_VOLUME = "db"
# Longer than Nova's three retries of an upload, a second apart.
STORE_MISSING_S = 5


def _describe_port(user: User, server: str) -> str:
    """Describe the server's only port: its addresses, its security group and the open ports."""
    (port,) = user.neutron(f"ports?device_id={user.server(server)['id']}")["ports"]
    (group,) = (user.neutron(f"security-groups/{key}")["security_group"] for key in port["security_groups"])
    allowed = [rule["port_range_min"] for rule in group["security_group_rules"] if rule["direction"] == "ingress"]
    return f"{port['mac_address']}, {port['fixed_ips'][0]['ip_address']}, group {group['name']}, open ports {allowed}"


class Story:
    """The steps of the story, which `tell` runs in order. `say` prints each line."""

    def __init__(self, cloud: Cloud, say: Callable[[str], None]) -> None:
        self._cloud = cloud
        self._say = say
        self._home, self._other = (User(cloud, zone, say=say) for zone in (HOME, OTHER))
        self._operators = {zone: User(cloud, zone, ADMIN, say) for zone in (HOME, OTHER)}

    def tell(self) -> None:
        self.boot_and_back_up()
        self._back_up_without_store()
        self._shelve_without_store()
        self._partition()
        if self._cloud.identity.is_central:
            self._fail_to_log_in()
            self._heal()
            self._back_up_and_build()
        else:
            self._back_up_and_build()
            check(not self._other.image("wednesday"), f"{OTHER} knows a backup that was made during the cut")
            self._heal()
        self._wait_for_copy("wednesday")
        self._lose_zone_and_restore(self._back_up_all())

    def boot_and_back_up(self) -> None:
        self._say(f"Alice has a network and a security group, only in {HOME}.")
        self._home.add("subnet", network_id=self._home.add("network", name=NETWORK), cidr="10.1.0.0/24", ip_version=4)
        https = {"direction": "ingress", "protocol": "tcp", "port_range_min": 443, "port_range_max": 443}
        self._home.add("security_group_rule", security_group_id=self._home.add("security_group", name=GROUP), **https)
        self._say(f"She boots a server in {HOME}. Every second its guest writes a record to its disk.")
        report = self._boot(self._home, SERVER, IMAGE)
        check(report.booted_at == 0, f"a new disk is not empty: {report}")
        self._say("She backs it up.")
        self._home.back_up(SERVER, "monday")
        self._wait_for_copy("monday")

    def _back_up_without_store(self) -> None:
        self._say(f"The data store of {HOME} is unreachable when the next backup begins.")
        with self._store_missing("tuesday"):
            self._home.begin_backup(SERVER, "tuesday")
        self._home.finish_backup(SERVER, "tuesday")
        self._check_upload("tuesday")
        self._check_backups("monday", "tuesday")

    def _shelve_without_store(self) -> None:
        self._say("It is unreachable again when she shelves the server, whose disk Nova then deletes.")
        before = self._home.report(SERVER)
        image = f"{SERVER}-shelved"
        with self._store_missing(image):
            self._home.openstack(f"server shelve {SERVER}")
        self._home.settled(SERVER, "SHELVED_OFFLOADED")
        self._check_upload(image)
        self._home.openstack(f"server unshelve {SERVER}")
        self._check_data(self._home.report(SERVER), before)

    def _partition(self) -> None:
        self._say(f"{HOME} is partitioned from the registry and from {OTHER}.")
        self._cloud.cut(HOME)
        self._cloud.wait_state(HOME, "degraded")

    def _back_up_and_build(self) -> None:
        self._say("Alice logs in, takes a backup, and builds a second server from it.")
        saved = self._home.report(SERVER)
        self._home.back_up(SERVER, "wednesday")
        self._check_backups("tuesday", "wednesday")
        self._check_data(self._boot(self._home, "clone", "wednesday"), saved)

    def _back_up_all(self) -> dict[str, Report]:
        """Back up all servers of HOME, and return each guest's console report from before its backup."""
        self._say("Alice boots a third server from a volume.")
        options = f"--volume {self._home.add_volume(IMAGE)} --network {NETWORK} --security-group {GROUP}"
        self._home.openstack(f"server create --flavor {FLAVOR} {options} {ON_VOLUME}")
        self._say(f"At night, a timer backs up all servers of {HOME}.")
        saved = {name: self._home.report(name) for name in (SERVER, "clone", ON_VOLUME)}
        self._run_server_command(HOME, "backup")
        for name in saved:
            self._home.wait_reported(name, "safe", self._home.backups(name)[-1])
        self._show_report()
        return saved

    def _run_server_command(self, zone: str, line: str) -> None:
        for printed in self._operators[zone].zonegw_server(line).splitlines():
            self._say(f"  {printed}")

    def _fail_to_log_in(self) -> None:
        self._say(f"The only Keystone is in {OTHER}, so Alice can't log in, build or back up.")
        refusal = self._home.refusal(f"server backup create --name wednesday {SERVER}")
        check(self._cloud.identity.urls[HOME] in refusal, f"the command has failed for another reason: {refusal}")
        self._say(f"  It fails: there is no connection to {self._cloud.identity.urls[HOME]}.")

    def _heal(self) -> None:
        self._say("The links are healed.")
        self._cloud.heal()

    def _lose_zone_and_restore(self, before: dict[str, Report]) -> None:
        ports = {name: _describe_port(self._home, name) for name in before}
        self._say(f"{HOME} is lost: its guests, services and gateways are killed, and their disks are erased.")
        self._cloud.destroy(HOME)
        self._say(f"The operator restores its servers and their networks and volumes in {OTHER}.")
        self._run_server_command(OTHER, f"restore --from {HOME} --create-networks")
        for name, saved in before.items():
            self._check_data(self._show_console(name, self._other.report(name)), saved)
            check(
                (port := _describe_port(self._other, name)) == ports[name],
                f"its port had {ports[name]}, and has {port}",
            )
            self._say(f"  Its port is as before: {port}.")
        (volume,) = self._other.server(ON_VOLUME)["os-extended-volumes:volumes_attached"]
        self._say(f"  {ON_VOLUME} runs from the new volume {volume['id']}.")

    def _boot(self, user: User, server: str, image: str) -> Report:
        return self._show_console(server, user.boot(server, image, f"--network {NETWORK} --security-group {GROUP}"))

    def _show_console(self, server: str, report: Report) -> Report:
        self._say(f"  The console of {server} says: {report}")
        return report

    @contextlib.contextmanager
    def _store_missing(self, image: str) -> Iterator[None]:
        """Hide the data store during the block, and until STORE_MISSING_S after the image's upload has arrived."""

        def has_arrived() -> bool:
            check(not self._home.nova.repeated_uploads(), f"the upload of {image} was refused")
            return self._home.image(image).get("status") == "saving"

        with self._cloud.store_missing(HOME):
            yield
            until(f"the upload of {image} to arrive", has_arrived)
            self._say(f"  Nova's upload waits. The store returns in {STORE_MISSING_S} s.")
            time.sleep(STORE_MISSING_S)

    def _check_upload(self, name: str) -> None:
        check(not self._home.nova.repeated_uploads(), f"Nova had to repeat the upload of {name}")
        self._say(f"  {name} is complete, with {self._home.check_whole(name)} bytes, at Nova's first attempt.")

    def _check_backups(self, *names: str) -> None:
        found = self._home.backups(SERVER)
        check(found == list(names), f"the backups of {SERVER} are {found}, not {list(names)}")
        self._say(f"  The rotation has kept {' and '.join(names)}.")

    def _check_data(self, now: Report, before: Report) -> None:
        check(now.continues(before), f"the guest has other data. Before: {before}. Now: {now}.")
        self._say(f"  Its data are there: it had written record {before.wrote}, and has booted at {now.booted_at}.")

    def _wait_for_copy(self, name: str) -> None:
        self._other.wait_for_copy(name)
        self._home.wait_reported(SERVER, "safe", name)
        self._say(f"  {OTHER} has a copy of {name}.")
        self._show_report()

    def _show_report(self) -> None:
        until("the report's sums", lambda: self._cloud.report().get("sums", {}).get("applying") is False)
        self._say("  The operator asks which servers are recoverable:")
        self._say("  $ raftreg server list")
        for line in self._cloud.raftreg("server list").splitlines():
            self._say(f"  {line}")
