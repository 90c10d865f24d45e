"""The parts `systems`, `add_zone` and `day_two` of the run `ansible`. Each has a cloud of its own, with static tokens.

By default, three machines are the peers and the group of *ams*, and a fourth is the gateway of *fra*.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

from chaos.checkout import ROOT
from ops.package import release
from ops.soak.control_machine import CONTROL, SECRETS, Control, boot, restrictions

HOSTS = {"ams1": "10.0.1.1", "ams2": "10.0.1.2", "ams3": "10.0.1.3", "fra1": "10.0.2.1"}
AMS = ("ams1", "ams2", "ams3")
NEW_ZONE = {"lon1": "10.0.2.3"}
BUILDER = "10.0.0.8"
_APT = "apt-get -yqq --no-install-recommends -o Dpkg::Options::=--force-confold"
_BACKUP_NAME = "backup-of-the-project-demo"
_STORE = {"name": "images", "type": "filesystem", "directory": "/srv/images"}


class Cloud:
    """A cloud that the playbooks manage. Methods raise ProcessError.

    `hosts`, `peers` and `gateways` are its inventory.
    """

    def __init__(self, control: Control) -> None:
        self.control = control
        self.site = control.site
        self.require = control.outcome.require
        control.sh(f"{_APT} install ./raftreg_*.deb ansible-core curl")
        control.sh("TOKEN=$(zonegw token create --file tokens.json --user alice --project demo --role member)")
        self.hosts = dict(HOSTS)
        self.peers: dict[str, Any] = dict.fromkeys(AMS)
        self.gateways: dict[str, Any] = {host: {"raftreg_zone": host[:3]} for host in HOSTS}

    def play(self, options: str = "", *, playbook: str = "deploy", fails_with: str = "") -> int:
        tokens = self.site.path(CONTROL, "/root/tokens.json").read_text()
        shared = {"raftreg_gateway_settings": {"stores": [_STORE]}, "raftreg_gateway_files": {"tokens.json": tokens}}
        inventory = {
            "all": {"hosts": {host: {"ansible_host": address} for host, address in self.hosts.items()}},
            "raftreg_peers": {"hosts": self.peers},
            "raftreg_gateways": {"hosts": self.gateways, "vars": shared},
        }
        self.site.path(CONTROL, "/root/inventory.yml").write_text(json.dumps(inventory, indent=1))
        return self.control.play(playbook, options, fails_with=fails_with)

    def sh(self, host: str, command: str) -> str:
        return self.site.sh(self.hosts[host], command)

    def _curl(self, host: str, rest: str) -> str:
        trust = f'--cacert {SECRETS}/images-ca.pem -H "X-Auth-Token: $TOKEN"'
        return self.control.sh(f"curl -sSf -m 60 {trust} https://{self.hosts[host]}:9292/v2/images{rest}")

    def create(self, host: str) -> Any:
        fields = {"name": _BACKUP_NAME, "image_type": "backup", "disk_format": "raw", "container_format": "bare"}
        return json.loads(self._curl(host, f" --json '{json.dumps(fields)}'"))

    def upload(self, host: str) -> str:
        image = self.create(host)["id"]
        self._curl(host, f"/{image}/file -T /bin/ls -H 'Content-Type: application/octet-stream'")
        self.site.until(CONTROL, f"raftreg image show {image} --config {SECRETS}/registry | grep active")
        return str(image)

    def download(self, image: str, *hosts: str) -> None:
        for host in hosts:
            self._curl(host, f"/{image}/file | cmp - /bin/ls")

    def raftreg(self, command: str) -> Any:
        return json.loads(self.control.sh(f"raftreg {command} --config {SECRETS}/registry --json"))

    def registry(self) -> tuple[str, int]:
        """Return the cluster's ID and epoch, and check that its voters are those of the inventory."""
        status = next(iter(self.raftreg("status").values()))
        self.require(status["voters"]["names"] == sorted(self.peers), f"the voters are {status['voters']}")
        return status["cluster_id"], status["epoch"]

    def require_idle_run(self) -> None:
        before = self.control.invocation_ids(*self.hosts.values())
        is_idle = self.play() == 0 and self.control.invocation_ids(*self.hosts.values()) == before
        self.require(is_idle, "a repeated run has changes")


def systems(control: Control) -> None:
    """Deploy and upgrade a mixed cloud: ams1 and fra1 have Debian 12, ams2 has Debian 13, and ams3 has the wheel."""
    cloud = Cloud(control)
    site = control.site
    site.boot(HOSTS["ams2"], "trixie")
    boot(site, *HOSTS.values())
    second_zone = restrictions(fra=["demo"])
    changed = cloud.play(second_zone, fails_with="built on debian13")
    cloud.require(changed == 0, "a run without a fitting package has changes")
    _build_on_debian_13(cloud)
    _fetch_dependencies(cloud, HOSTS["ams3"])
    cloud.gateways["ams3"]["raftreg_wheel"] = True
    cloud.play(second_zone)
    image = cloud.upload("ams3")
    cloud.require_idle_run()
    cloud.download(image, *HOSTS)
    for host, system in (("ams1", "debian12"), ("ams2", "debian13")):
        cloud.sh(host, f"dpkg-query --show raftreg | grep +{system}")
    site.until(HOSTS["ams3"], "ls /var/backups/raftreg/*.backup")
    # As after an interrupted run: HAProxy has its file, and runs with an earlier one.
    cloud.sh("fra1", "sed -i.kept s/:9292/:9299/ /etc/haproxy/haproxy.cfg; systemctl restart haproxy")
    cloud.sh("fra1", "cp /etc/haproxy/haproxy.cfg{.kept,}")
    cloud.play("--limit fra1")

    before = control.invocation_ids(HOSTS["ams3"])
    cloud.sh("ams3", r"sed -i 's/-[0-9]*+/-0+/' /opt/raftreg/version")
    cloud.play(playbook="upgrade")
    cloud.require(control.invocation_ids(HOSTS["ams3"]) != before, "the upgrade of the wheel has restarted nothing")
    cloud.sh("ams3", '[ /opt/raftreg-* = "$(readlink /opt/raftreg)" ]')

    cloud.sh("ams1", "sed -i s/bookworm/trixie/ /etc/apt/sources.list")
    for command in ("update", "full-upgrade"):
        cloud.sh("ams1", f"{_APT} {command}")
    cloud.download(image, "ams2")
    cloud.play()
    cloud.sh("ams1", "dpkg-query --show raftreg | grep +debian13")
    cloud.download(image, "ams1")
    cloud.download(cloud.upload("ams1"), *AMS)


def _configure_pip(cloud: Cloud, address: str) -> None:
    """Let pip on a machine reach the package index as it does here."""
    for file in filter(Path.exists, map(Path, ("/etc/pip.conf", "/etc/ssl/certs/ca-certificates.crt"))):
        shutil.copyfile(file, cloud.site.path(address, str(file)))


def _build_on_debian_13(cloud: Cloud) -> None:
    """Build the package and the wheel archive of the last commit, and copy them to the control machine."""
    site = cloud.site
    site.boot(BUILDER, "trixie")
    site.sh(BUILDER, f"{_APT} install python3-venv make git")
    _configure_pip(cloud, BUILDER)
    release.run("sh", "-c", 'git bundle create -q - HEAD >"$0"', site.path(BUILDER, "/root/source.bundle"), cwd=ROOT)
    site.sh(BUILDER, "git clone -q source.bundle source; TMPDIR=/var/tmp make -C source package ARGS=deb", outside=True)
    site.sh(BUILDER, f"scp -r source/dist {CONTROL}:packages")
    site.wipe(BUILDER)


def _fetch_dependencies(cloud: Cloud, address: str) -> None:
    """Download the wheel's dependencies to a machine, because the playbook's pip can't leave the private network."""
    cloud.site.sh(address, f"{_APT} install python3-venv")
    _configure_pip(cloud, address)
    cloud.site.sh(address, f"scp {CONTROL}:packages/*.tar.gz .; tar -xzf *.tar.gz; python3 -m venv pip")
    for lock in ("build.txt", "requirements.txt"):
        cloud.site.sh(address, f"pip/bin/pip download -q --no-deps -d /srv/wheels -r raftreg/{lock}", outside=True)
    cloud.site.path(address, "/etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /srv/wheels\n")


def add_zone(control: Control, package: Path) -> None:
    """Upgrade two zones of the previous release with an unchanged inventory, add a third, and turn on TLS in one."""
    cloud = Cloud(control)
    site = control.site
    cloud.peers = {"ams1": None}
    for host in AMS[1:]:
        del cloud.hosts[host], cloud.gateways[host]
    boot(site, *cloud.hosts.values(), *NEW_ZONE.values())
    cloud.play()
    backup = cloud.upload("ams1")
    replace_release(cloud, package)
    cloud.play(playbook="upgrade")
    cloud.play()
    cloud.download(backup, "ams1", "fra1")

    cloud.hosts |= NEW_ZONE
    cloud.gateways["lon1"] = {"raftreg_zone": "lon"}
    changed = cloud.play(fails_with="these new zones serve: lon.")
    cloud.require(changed == 0, "a run with a further zone and no list of projects has changes")
    cloud.sh("lon1", "[ ! -e /etc/zonegw ]")
    cloud.play(restrictions(lon=["shop"]))
    lists = {
        name: row.get("restriction", {}).get("projects") for name, row in cloud.raftreg("zone list")["zones"].items()
    }
    cloud.require(lists == {"ams": None, "fra": None, "lon": ["shop"]}, f"the zones have the projects {lists}")
    reading = f"raftreg image show {backup} --tls /etc/zonegw/tls --endpoint https://{HOSTS['ams1']}:9591"
    for host, status in (("fra1", 0), ("lon1", 1)):
        site.sh(cloud.hosts[host], reading, status=status)
        site.sh(cloud.hosts[host], f"grep -rqa {_BACKUP_NAME} /var/lib/zonegw", status=status)

    def require_tls(*expected: str) -> None:
        found = tuple(host for host, address in cloud.hosts.items() if control.has_gateway_tls(address))
        cloud.require(found == expected, f"these gateways use TLS: {found}")

    require_tls("lon1")
    cloud.play("--limit fra1 -e raftreg_gateway_tls=true")
    cloud.require_idle_run()
    require_tls("fra1", "lon1")
    cloud.download(backup, "fra1")


def day_two(control: Control, package: Path) -> None:
    """Deploy a cloud with the previous release's playbook, upgrade it to `package`, and then change and repair it."""
    cloud = Cloud(control)
    boot(cloud.site, *HOSTS.values())
    cloud.play()
    of_ams = cloud.upload("ams1")
    of_fra = cloud.upload("fra1")
    replace_release(cloud, package)
    cloud.play(playbook="upgrade")
    cloud.play()
    _refuse_changes(cloud, of_fra)
    _replace_peer(cloud)
    _lose_registry(cloud)
    cloud.download(of_ams, *HOSTS)
    _retire_zone(cloud)
    _lose_group(cloud)


def replace_release(cloud: Cloud, package: Path) -> None:
    """Install `package` on the control machine, and make it the one that the playbooks install."""
    cloud.control.sh("rm raftreg_*.deb")
    shutil.copy(package, cloud.site.path(CONTROL, "/root"))
    cloud.control.sh(f"{_APT} install ./raftreg_*.deb")


def _refuse_changes(cloud: Cloud, image: str) -> None:
    before = cloud.control.invocation_ids(HOSTS["fra1"])
    for settings in ({"log": {"format": "json"}}, {"stores": [_STORE | {"directory": "/srv/image"}]}):
        cloud.gateways["fra1"]["raftreg_gateway_settings"] = settings
        cloud.play("--limit fra1", fails_with="zonegw.toml.ansible")
    cloud.require(cloud.control.invocation_ids(HOSTS["fra1"]) == before, "a gateway was restarted without its store")
    cloud.download(image, "fra1")
    cloud.sh("fra1", "systemctl daemon-reload; systemctl show -P ReadWritePaths zonegw | grep /srv/images")
    # A valid configuration with which uploads are refused. A repeated run must not accept that either.
    cloud.gateways["fra1"]["raftreg_gateway_settings"] = {"stores": [_STORE], "limits": {"disk_reserve_bytes": 1 << 45}}
    for _ in range(2):
        cloud.play("--limit fra1 -e raftreg_wait_s=20", fails_with="a new error since its restart")
    del cloud.gateways["fra1"]["raftreg_gateway_settings"]


def _replace_peer(cloud: Cloud) -> None:
    """Replace the peer ams3 by fra1, and then erase the new peer's disk."""
    before = cloud.registry()
    cloud.peers = dict.fromkeys(("ams1", "ams2", "fra1"))
    cloud.play("--check", fails_with="add the peer fra1; remove the peer ams3")
    cloud.play()
    cloud.sh("ams3", "! systemctl is-enabled raftreg@ams3")
    cloud.require_idle_run()
    cloud.sh("fra1", "systemctl stop raftreg@fra1; rm -r /var/lib/raftreg/*")
    cloud.play("--limit fra1")
    cloud.require(cloud.registry() == before, "the replacement has changed the cluster")


def _lose_registry(cloud: Cloud) -> None:
    """Erase the registry, and restore its backup onto other peers.

    Before that, check that an empty registry starts only on request, and that the zones refuse it.
    """

    def lose_disks() -> None:
        for host in HOSTS:
            cloud.sh(host, "systemctl stop 'raftreg@*'; rm -rf /var/lib/raftreg/*")

    cluster, epoch = cloud.registry()
    restoring = "-e raftreg_restore=saved"
    cloud.sh("ams1", f"raftreg backup create saved --config /var/lib/raftreg/ams1; scp saved {CONTROL}:")
    cloud.play(restoring, fails_with="these peers have data")
    lose_disks()
    for limit in ("ams1,ams2", "fra1"):
        cloud.play(f"--limit {limit}", fails_with="No peer has data")
    for host in cloud.peers:
        cloud.sh(host, f"systemctl start raftreg@{host}")
    cloud.site.until(HOSTS["ams1"], "journalctl -u raftreg@ams1 | grep 'bootstrap is false'")
    anew = "-e raftreg_bootstrap_registry=true -e raftreg_wait_s=45"
    cloud.play(anew, fails_with="these new zones serve: ams, fra")
    cloud.play(f"{anew} {restrictions(fra='unrestricted')}", fails_with=f"this zone belongs to {cluster}")
    lose_disks()
    cloud.peers = dict.fromkeys(AMS)
    cloud.play(restoring, fails_with="empty the file")
    cloud.control.sh(f": >{SECRETS}/founded")
    cloud.play(restoring)
    cloud.require(cloud.registry() == (cluster, epoch + 2), "the restored registry is another cluster")


def _retire_zone(cloud: Cloud) -> None:
    line = cloud.gateways.pop("fra1")
    retiring = "-e raftreg_retire=fra -e raftreg_new_home=ams"
    cloud.play("--limit ams1")
    cloud.require("The zone fra is not in the inventory" in cloud.control.output, "an unlisted zone causes no warning")
    cloud.gateways["fra1"] = line
    image = cloud.upload("fra1")
    cloud.play(retiring, playbook="retire", fails_with="Images whose data only fra has: 2")
    cloud.raftreg("rule set all --from fra --to ams")
    report = f"raftreg zone retire fra --new-home ams --dry-run --json --config {SECRETS}/registry"
    cloud.site.until(CONTROL, f"{report} | grep -F '\"lost\":[]'")
    # A partition, with a pending write of which the registry's report knows nothing.
    cloud.sh("fra1", f"{_APT} install iproute2")
    cloud.sh("fra1", "ip route add unreachable 10.0.1.0/24")
    cloud.create("fra1")
    cloud.play(f"{retiring} --check", playbook="retire", fails_with="it has 1 pending")
    cloud.sh("fra1", "ip route delete unreachable 10.0.1.0/24")
    cloud.download(image, "fra1")
    cloud.play(retiring, playbook="retire")
    cloud.sh("fra1", "! systemctl is-active zonegw haproxy && ! systemctl is-enabled zonegw haproxy")
    cloud.download(image, "ams1")
    cloud.play(fails_with="The zone fra is retired")
    del cloud.gateways["fra1"]


def _lose_group(cloud: Cloud) -> None:
    emptying = "find /var/lib/zonegw /srv/images -mindepth 1 -delete"
    anew = "-e raftreg_bootstrap_zones=ams"
    cloud.sh("ams1", f"systemctl stop zonegw; {emptying}")
    left_out = {host: cloud.gateways.pop(host) for host in AMS[1:]}
    cloud.play("--limit ams1", fails_with="No gateway of the zone ams in this run has data")
    cloud.play(anew, fails_with="A gateway of the zone ams is running")
    cloud.gateways |= left_out
    for host in AMS[1:]:
        cloud.sh(host, f"systemctl stop zonegw; {emptying}")
    for host in AMS:
        cloud.sh(host, "systemctl start zonegw")
    cloud.site.until(HOSTS["ams1"], "journalctl -u zonegw | grep 'bootstrap is false'")
    cloud.site.until(CONTROL, f"raftreg zone show ams --json --config {SECRETS}/registry | grep '\"live\":false'")
    cloud.play(fails_with="raftreg_bootstrap_zones=ams")
    cloud.play(anew)
    cloud.download(cloud.upload("ams1"), *AMS)
    cloud.play(anew, fails_with="Take ams out of raftreg_bootstrap_zones")
