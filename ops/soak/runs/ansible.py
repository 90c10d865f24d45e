"""`ansible`: the playbooks of ops/ansible with Debian's ansible-core, on fresh machines (`ops.soak.machines`; as root).

The first five parts share a cloud, which the three commands of ansible.md set up; only the Keystones are given. To
save machines, the gateways of *ams* are also the peers. The playbooks run with -vvv and --diff, and neither their
output nor a journal may have a secret.

| part | shows |
|---|---|
| deploy | `openstack` uploads in one zone and downloads in the other; a second run changes nothing; the timer runs |
| guards | lost keys, another cloud's keys and a wrong setting stop a run; so does a gateway that fails at its restart |
| wipe | the first peer, a gateway of the group and the single one recover; then the registry does, from a backup |
| grow | a line adds a gateway to a group, and one to a single gateway; under load, the restarts fail no request |
| edge | a new, restricted zone never stores another project's image name; timer and password move to a backup host |
| upgrade | under load, of a cloud made by the previous release's guide; it stops at an unhealthy machine |
| systems | Debian 12, Debian 13 and the wheel in one cloud; a second run changes nothing; a move from 12 to 13 |
| add_zone | an upgrade keeps the zones' projects and plain HTTP; a further zone needs its projects, and has TLS |
| day_two | in an upgraded cloud: harmful settings, a replaced peer, lost disks, a restore, and a retired zone |
| year_four | 1,250 days after the last run: an upgrade, renewals, a new zone, a replaced peer, reinstalled machines |
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import random
import shlex
import shutil
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from chaos.checkout import ROOT, RUN_DIR
from chaos.cluster.cluster import Zone
from chaos.cluster.processes import ProcessError
from chaos.workloads.images_api import ApiResponse, ImagesApi
from ops.dev import keystone, setup
from ops.dev.guide_pages import blocks_of, commands_of
from ops.measure.driver import Pace, meanwhile, pace
from ops.package import deb, release
from ops.soak import machines, releases
from ops.soak.control_machine import CONTROL, SECRETS, Control, boot, restrictions
from ops.soak.machines import Machines
from ops.soak.outcome import Outcome
from ops.soak.runs import ansible_day_two, ansible_year_four, first_hour
from ops.soak.runs.first_hour import Reader, failed_starts, keystone_at, openrc
from ops.soak.runs.upgrade import Kept
from raftreg.client.client import Client
from raftreg.config import TlsFiles
from raftreg.credentials.certificates import api_client_context

DIRECTORY = RUN_DIR / "soak" / "ansible"
GUIDE_PARTS = ("deploy", "guards", "wipe", "grow", "edge")
PARTS = (*GUIDE_PARTS, "upgrade", "systems", "add_zone", "day_two", "year_four")
LOAD = "10.0.0.10"
AMS = ("10.0.1.1", "10.0.1.2", "10.0.1.3")
FRA = "10.0.2.1"
PEERS_BY_HAND = ("10.0.0.1", "10.0.0.2", "10.0.0.3")
ADDED = {"ams4": "10.0.1.4", "fra2": "10.0.2.2"}
EDGE = "10.0.2.3"
BACKUP_HOST = "10.0.0.8"
KEYSTONES = {"ams": "10.0.1.9", "fra": "10.0.2.9"}
BACKUP_UNIT = "zonegw-server-backup"
# Light, since Ansible takes most of two cores.
UPLOADS_PER_S = 3.0
# Every character that YAML, Jinja, a shell or systemd would take for its own.
SPECIAL_CHARACTERS = """pa$HOME "w' {{ o }} \\r #%d: é"""


class _Api(ImagesApi):
    """An Images API client that accepts any certificate. `openstack` is the client that checks it."""

    async def request(self, method: str, path: str, **options: Any) -> ApiResponse:
        return await super().request(method, path, ssl=False, **options)


async def run(parts: Sequence[str] = PARTS) -> Outcome:
    try:
        machines.check_possible()
    except release.Skipped as reason:
        return Outcome("ansible", skipped=str(reason))
    return await asyncio.to_thread(_run, parts)


def _run(parts: Sequence[str]) -> Outcome:
    shutil.rmtree(DIRECTORY, ignore_errors=True)
    package = deb.build(release.build_wheel(ROOT, DIRECTORY), DIRECTORY)
    outcome = Outcome("ansible", {"transcript": str((DIRECTORY / "transcript").relative_to(ROOT))})
    if set(parts) & set(GUIDE_PARTS):
        with _fresh_machines(package, outcome) as control, _declared_cloud(control) as cloud:
            for name in GUIDE_PARTS:
                if name in parts:
                    _run_timed(outcome, name, getattr(cloud, name))
            control.require_secrecy(keystone.PASSWORD, SPECIAL_CHARACTERS[:7])
    if "systems" in parts:
        with _fresh_machines(package, outcome) as control:
            _run_timed(outcome, "systems", lambda: ansible_day_two.systems(control))
    if not {"upgrade", "add_zone", "day_two", "year_four"} & set(parts):
        return outcome
    old, source = releases.build_earlier_package(DIRECTORY / "previous", None)
    for part in (ansible_day_two.add_zone, ansible_day_two.day_two, ansible_year_four.year_four):
        if part.__name__ in parts:
            with _fresh_machines(old, outcome) as control:
                _run_timed(outcome, part.__name__, functools.partial(part, control, package))
                control.require_secrecy()
    if "upgrade" in parts:
        with _fresh_machines(package, outcome) as control, _keystones(control.site, DIRECTORY / "by-hand") as servers:
            _run_timed(
                outcome, "by_hand", lambda: _set_up_by_hand(control.site, old, source / "docs" / "guide", servers)
            )
            _run_timed(outcome, "upgrade", lambda: _upgrade(control, servers))
    return outcome


@contextlib.contextmanager
def _keystones(site: Machines, directory: Path) -> Iterator[dict[str, keystone.Keystone]]:
    setup.prepare(setup.OPENSTACK, setup.CLIENTS)
    directory.mkdir(exist_ok=True)
    with contextlib.ExitStack() as stack:
        yield {
            zone: stack.enter_context(keystone_at(site, address, directory / zone, zone))
            for zone, address in KEYSTONES.items()
        }


def _run_timed(outcome: Outcome, name: str, part: Callable[[], object]) -> None:
    began = time.monotonic()
    part()
    outcome.figures[f"{name}_s"] = round(time.monotonic() - began)


@contextlib.contextmanager
def _fresh_machines(package: Path, outcome: Outcome) -> Iterator[Control]:
    with contextlib.closing(Machines(DIRECTORY, [])) as site:
        try:
            yield Control(site, package, outcome)
        except ProcessError as error:
            outcome.problems.append(str(error))
        for machine in site.started:
            site.sh(machine, "journalctl --no-pager -u 'raftreg*' -u 'zonegw*' -u haproxy", status=None)


@contextlib.contextmanager
def _load(
    control: Control, name: str, url: str, server: keystone.Keystone, peers: Sequence[str], tls: Path
) -> Iterator[list[str]]:
    """Upload images in a zone and create images at the registry during the block, without retries.

    At the end, all acknowledged images must exist. The yielded list then has the failed requests.
    """
    stop = threading.Event()
    failures = list[str]()
    context = api_client_context(TlsFiles(tls / "ca.pem", tls / "cert.pem", tls / "key.pem"))

    async def work() -> None:
        token, _ = server.log_in(keystone.USER, keystone.PASSWORD, keystone.PROJECT)
        async with (
            _Api(Zone(url, token), 60.0) as api,
            Client([f"https://{address}:9591" for address in peers], ssl=context) as registry,
        ):
            kept = Kept(api, registry)
            async with meanwhile(
                *(pace(Pace(UPLOADS_PER_S, chance=random.Random(1)), send) for send in (kept.upload, kept.create))
            ):
                await asyncio.to_thread(stop.wait)
            lost = await kept.find_lost()
            count = len(kept.uploaded) + len(kept.created)
        failures.extend(kept.failures)
        control.outcome.figures[name] = {"images": count, "lost": len(lost), "failed": len(failures)}
        control.outcome.require(
            bool(kept.uploaded) and not lost, f"{name}: of {count} images these are lost: {lost[:3]}"
        )

    with control.site.thread(LOAD) as thread:
        running = thread.submit(asyncio.run, work())
        try:
            yield failures
        finally:
            stop.set()
        running.result()


@contextlib.contextmanager
def _declared_cloud(control: Control) -> Iterator[_Cloud]:
    with _keystones(control.site, DIRECTORY) as servers:
        boot(control.site, *AMS, FRA)
        cloud = _Cloud(control, servers)
        _run_timed(control.outcome, "three_commands", cloud.set_up)
        yield cloud


class _Cloud:
    """The cloud of ansible.md. Methods raise ProcessError."""

    def __init__(self, control: Control, keystones: dict[str, keystone.Keystone]) -> None:
        self._control = control
        self._site = control.site
        self._keystones = keystones
        self._require = control.outcome.require
        self._image = DIRECTORY / "first.raw"

    def set_up(self) -> None:
        control = self._control
        (block,) = [
            block for block in blocks_of("ansible.md") if block.language == "sh" and "Three commands" in block.headings
        ]
        install, copy, deploy = commands_of(block.text)
        self._site.sh(CONTROL, f"OS_PASSWORD={keystone.PASSWORD}")
        control.sh(install)
        control.sh(copy)
        # Put in this cloud's addresses, as a reader does. The other edits test that special characters arrive intact.
        control.edit("10.0.0.", "10.0.1.")
        for peer, gateway in zip("abc", ("ams1", "ams2", "ams3"), strict=True):
            control.edit(f"    {peer}: ", f"    {gateway}: ")
        urls = {zone: server.auth_url for zone, server in self._keystones.items()}
        control.edit("https://keystone.{{ raftreg_zone }}.example:5000/v3", f'"{{{{ {urls}[raftreg_zone] }}}}"')
        secret = f"raftreg_gateway_files: {{s3-secret: !unsafe {json.dumps(SPECIAL_CHARACTERS)}}}"
        control.edit("{keep: 7}", f"{{keep: 7, tag: !unsafe {json.dumps(SPECIAL_CHARACTERS[2:])}}}\n    {secret}")
        changed = control.play("deploy", fails_with="these new zones serve: ams, fra")
        self._require(changed == 0, "a run with two zones and no list of projects has changes")
        control.edit("# raftreg_restrictions: {fra: [PROJECT_ID]}", "raftreg_restrictions: {fra: unrestricted}")
        control.sh(deploy)
        self._image.write_bytes(random.Random(1).randbytes(10 << 20))
        self._openstack("ams", "image", "create", "--file", self._image, "--property", "image_type=backup", "first")

    def _openstack(self, zone: str, *arguments: object) -> str:
        """Run the unmodified client, which finds the zone in the catalogue and checks its certificate."""
        command = [
            setup.CLIENTS.command("openstack"),
            "--os-cacert",
            self._site.path(CONTROL, f"{SECRETS}/images-ca.pem"),
        ]
        script = f"{openrc(self._keystones[zone], zone)}; {shlex.join(map(str, [*command, *arguments]))}"
        with self._site.thread(LOAD) as thread:
            try:
                return thread.submit(release.run, "env", "-i", "sh", "-c", script).result()
            except release.BuildError as error:
                raise ProcessError(str(error)) from None

    def _download(self, zone: str) -> None:
        self._openstack(zone, "image", "save", "--file", DIRECTORY / "copy.raw", "first")
        self._require((DIRECTORY / "copy.raw").read_bytes() == self._image.read_bytes(), f"{zone} returns other data")

    def deploy(self) -> None:
        control = self._control
        site = self._site
        self._download("fra")
        site.until(CONTROL, f"raftreg rule list --config {SECRETS}/registry --json | grep '\"missing\":0'")
        site.sh(FRA, "find /srv/images -type f -size +1M | grep .")
        for machine in (*AMS, FRA):
            self._require(control.has_gateway_tls(machine), f"the gateway on {machine} serves plain HTTP")
        before = control.invocation_ids(*AMS, FRA)
        changed = control.outcome.figures["second_run_changed"] = control.play("deploy")
        self._require(
            changed == 0 and control.invocation_ids(*AMS, FRA) == before, f"the second run has {changed} changes"
        )
        self._require(control.play("upgrade") == 0, "an upgrade to the same release has changes")
        self._require(not (failed := failed_starts(site)), f"services have failed: {failed}")
        timers = [
            site.sh(machine, f"systemctl is-active {BACKUP_UNIT}.timer", status=None).strip() for machine in (*AMS, FRA)
        ]
        self._require(timers == ["active", "inactive", "inactive", "active"], f"the timers are {timers}")
        self._check_timer(FRA)

    def _check_timer(self, machine: str, *more_options: str) -> None:
        """Fire the timer. There is no Nova, so the command must get as far as to ask Keystone for it."""
        site = self._site
        unit = BACKUP_UNIT
        soon = r"[Timer]\nOnActiveSec=1\nAccuracySec=1\nRandomizedDelaySec=0\n"
        site.sh(
            machine,
            f"cd /run/systemd/system; mkdir {unit}.timer.d {unit}.service.d; printf '{soon}' >{unit}.timer.d/a.conf",
        )
        noting = r"[Service]\nExecStartPre=+touch -- $OPTIONS\nWorkingDirectory=/run/systemd/system\n"
        site.sh(machine, f"printf '{noting}' >{unit}.service.d/a.conf")
        site.sh(machine, f"systemctl daemon-reload; systemctl restart {unit}.timer")
        site.until(machine, f"journalctl -u {unit} | grep 'no endpoint of type compute'")
        listing = "import openstack; print(*(image.name for image in openstack.connect('backup').image.images()))"
        login = "OS_CLIENT_CONFIG_FILE=/etc/raftreg/clouds.yaml"
        site.sh(machine, f'env {login} /{deb.ENVIRONMENT}/bin/python -c "{listing}" | grep first')
        options = {file.name for file in site.path(machine, "/run/systemd/system").glob("--*")}
        expected = {"--keep=7", f"--tag={SPECIAL_CHARACTERS[2:]}", *more_options}
        self._require(options == expected, f"the backups got the options {options}")

    def guards(self) -> None:
        control = self._control
        site = self._site
        before = control.invocation_ids(*AMS, FRA)
        lost = control.play("deploy", "-e raftreg_secrets=lost", fails_with="lacks ca.pem or ca.key")
        lost += control.play("deploy", "-e raftreg_secrets=lost --limit fra1", fails_with="without --limit")
        control.sh(f"[ ! -e lost ] && raftreg init other/registry --declared --peer a={AMS[0]}:9590,{AMS[0]}:9591")
        other = control.play("deploy", "-e raftreg_secrets=other", fails_with="belongs to another cloud")
        self._require(lost == other == 0, "a run without the right keys has changes")

        def with_settings(settings: dict[str, Any], reason: str) -> None:
            given = shlex.quote(json.dumps({"raftreg_gateway_settings": settings}))
            control.play("deploy", f"--limit ams2,ams3 -e {given}", fails_with=reason)

        with_settings({"cach": {"size": 1}}, "cach")
        self._require(control.invocation_ids(*AMS, FRA) == before, "a run that was refused has restarted a service")
        # While a gateway runs, `zonegw config check` takes a port in use for its own.
        stores = [{"name": "images", "type": "filesystem", "directory": "/srv/images", "deduplicate": True}]
        with_settings({"stores": stores, "monitoring": {"listen": "127.0.0.1:9592"}}, "journalctl -u zonegw")
        after = control.invocation_ids(*AMS, FRA)
        self._require([*map(str.__eq__, before, after)] == [True, False, True, True], "it went on after a failure")
        self._download("ams")
        control.play("deploy", "--limit ams2,ams3")
        site.sh(AMS[1], "systemctl is-active zonegw")

    def wipe(self) -> None:
        control = self._control
        site = self._site
        for machine in (AMS[0], FRA):
            site.wipe(machine)
            boot(site, machine)
        before = control.invocation_ids(*AMS[1:])
        control.play("deploy")
        self._require("zone fra began anew" in control.output, "nothing warns that the single gateway has lost data")
        self._require(control.invocation_ids(*AMS[1:]) == before, "a wiped machine has caused restarts of others")
        control.sh(f"raftreg verify --config {SECRETS}/registry")
        self._download("ams")
        self._download("fra")

        site.sh(AMS[1], "raftreg backup create /root/registry.backup --config /var/lib/raftreg/ams2")
        for machine in AMS:
            site.sh(machine, "systemctl stop 'raftreg@*'; rm -r /var/lib/raftreg/*")
        control.play("deploy", "--limit raftreg_peers", fails_with="No peer has data")
        site.sh(AMS[1], "raftreg restore /root/registry.backup /var/lib/raftreg/ams2 --yes")
        control.play("deploy")
        control.sh(f"raftreg image list --name first --config {SECRETS}/registry --json | grep '\"first\"'")

    def grow(self) -> None:
        control = self._control
        site = self._site
        boot(site, *ADDED.values())
        for name, address in ADDED.items():
            line = f"    {name}: {{ansible_host: {address}, raftreg_zone: {name[:3]}}}\n"
            control.edit("  vars:\n    raftreg_keystone_url", f"{line}  vars:\n    raftreg_keystone_url")
        control.edit("every_s: 3600", "every_s: 7200")
        before = control.invocation_ids(*AMS)
        tls = site.path(CONTROL, f"{SECRETS}/registry/clients/operator/tls")
        with _load(control, "restarts", f"https://{AMS[0]}:9292", self._keystones["ams"], AMS, tls) as failures:
            control.play("deploy")
        self._require(not failures, f"requests failed during the restarts: {failures[:3]}")
        kept = set("".join(before).split()) & set("".join(control.invocation_ids(*AMS)).split())
        self._require(not kept, "a service with a changed configuration was not restarted")
        voters = [json.loads(site.sh(machine, "zonegw status --json"))["group"]["voters"] for machine in ADDED.values()]
        self._require(voters == [4, 2], f"the groups have {voters} voters")
        self._download("fra")
        control.sh(f"grep -x '{FRA} {ADDED['fra2']}' {SECRETS}/zones/fra/machines")
        control.edit("    fra2: ", "    # fra2: ")
        control.play("deploy", "--limit fra1", fails_with="zonegw peer remove fra2")
        control.edit("    # fra2: ", "    fra2: ")

    def edge(self) -> None:
        """Add the restricted zone *lon*, and move the backups of *fra* to a new machine."""
        control = self._control
        site = self._site
        private = "private-of-another-project"
        public = "public-for-all-projects"
        self._openstack("ams", "image", "create", "--file", self._image, "--private", private)
        self._openstack("ams", "image", "create", "--file", self._image, "--public", public)
        site.sh(FRA, "grep -q password: /etc/raftreg/clouds.yaml")
        boot(site, EDGE, BACKUP_HOST)
        without_keystone = "raftreg_keystone_url: null, raftreg_server_backups: null"
        control.edit(
            "    fra1: ", f"    lon1: {{ansible_host: {EDGE}, raftreg_zone: lon, {without_keystone}}}\n    fra1: "
        )
        control.edit("raftreg_zone: fra}", "raftreg_zone: fra, raftreg_backup_host: safe}")
        group = f"raftreg_backup_hosts: {{hosts: {{safe: {{ansible_host: {BACKUP_HOST}}}}}}}"
        control.edit("raftreg_peers:", f"{group}\nraftreg_peers:")
        control.edit("{keep: 7, ", "{keep: 7, omit_free_text: true, ")
        restricting = restrictions(lon=["shop"])
        control.play("deploy", restricting)

        site.until(EDGE, f"grep -rqa {public} /var/lib/zonegw")
        site.sh(EDGE, f"grep -rla {private} /var/lib/zonegw", status=1)
        site.sh(FRA, f"systemctl is-enabled {BACKUP_UNIT}.timer", status=1)
        site.sh(FRA, f"! systemctl is-active {BACKUP_UNIT}.timer && [ ! -e /etc/raftreg/clouds.yaml ]")
        site.sh(BACKUP_HOST, f"systemctl is-active {BACKUP_UNIT}.timer && [ ! -e /etc/zonegw/tls ]")
        changed = control.play("deploy", f"--limit 'lon1,fra*,safe' {restricting}")
        self._require(changed == 0, f"the second run with an edge has {changed} changes")
        self._require(control.play("upgrade", "--limit lon1,safe") == 0, "an upgrade to the same release has changes")
        self._check_timer(BACKUP_HOST, "--omit-free-text")

        lifting = restrictions(lon="unrestricted")
        for options, expected in (("", ["shop"]), (f"--check {lifting}", ["shop"]), (lifting, None)):
            changed = control.play("deploy", f"--limit lon1 {options}")
            self._require(bool(changed) == bool(options), f"a run with {options!r} has {changed} changes")
            zone = json.loads(control.sh(f"raftreg zone show lon --config {SECRETS}/registry --json"))
            projects = zone.get("restriction", {}).get("projects")
            self._require(projects == expected, f"after a run with {options!r}, lon has the projects {projects}")
        # This also shows that the search above could have found the name.
        site.until(EDGE, f"grep -rqa {private} /var/lib/zonegw")


def _set_up_by_hand(site: Machines, package: Path, pages: Path, servers: dict[str, keystone.Keystone]) -> None:
    """Follow the first cluster of the previous release, and make *ams* a group. Its further machines are the peers'."""
    values = {"PASSWORD": "pa55word"}
    reader = Reader(site, values, {first_hour.KEYSTONES["fra"]: servers["fra"]})
    for machine in (*PEERS_BY_HAND, AMS[0], FRA):
        shutil.copy(package, site.path(machine, "/root"))
    for zone, server in servers.items():
        values[f"https://keystone.{zone}.example:5000/v3"] = server.auth_url
        site.sh("10.0.0.1", f"echo {openrc(server, zone)} >{zone}-openrc")
    reader.follow(str(pages / "first-cluster.md"))
    values |= {"10.0.1.10": "10.0.0.1", AMS[1]: "10.0.0.2", AMS[2]: "10.0.0.3"}
    config = site.path(AMS[0], "/etc/zonegw/zonegw.toml")
    text = config.read_text().replace("127.0.0.1:9292", "0.0.0.0:9292").replace("127.0.0.0/8", "10.0.0.1/32")
    text = text.replace(f'"{AMS[0]}:9293', '"0.0.0.0:9293').replace(f"{AMS[0]}:9293", "10.0.0.1:9293")
    config.write_text(
        f'{text}[group]\ndirectory = "group"\nraft_listen = "0.0.0.0:9390"\napi_listen = "0.0.0.0:9391"\n'
    )
    site.sh(AMS[0], "systemctl disable --now haproxy")
    site.sh("10.0.0.1", "apt install -y haproxy")
    site.sh("10.0.0.1", "cp images.pem /etc/haproxy/")
    reader.follow(str(pages / "groups.md"), "Make a group of one")
    site.sh(AMS[0], "for PEER in 10.0.0.2 10.0.0.3; do scp keystone-password $PEER:/etc/zonegw/; done")
    reader.follow(str(pages / "haproxy.md"), "In front of a group")
    reader.follow(str(pages / "groups.md"), "Add the others")


def _upgrade(control: Control, servers: dict[str, keystone.Keystone]) -> None:
    site = control.site
    require = control.outcome.require
    peers = PEERS_BY_HAND

    def upgraded() -> list[str]:
        return [machine for machine in (*peers, AMS[0], FRA) if site.sh(machine, "raftreg --version") != previous]

    previous = site.sh(FRA, "raftreg --version")
    groups = {"raftreg_peers": peers, "raftreg_gateways": (*peers[1:], AMS[0], FRA)}
    lists = json.dumps({name: {"hosts": dict.fromkeys(hosts)} for name, hosts in groups.items()})
    site.path(CONTROL, "/root/inventory.yml").write_text(lists)
    (block,) = [block for block in blocks_of("ansible.md") if block.language == "sh" and "Upgrade" in block.headings]
    install, upgrade = commands_of(block.text)
    control.sh(install)

    site.sh(FRA, "systemctl stop zonegw")
    control.play("upgrade", "-e raftreg_wait_s=20", fails_with="it does not run")
    require(not upgraded(), "the upgrade began although a machine was down")
    site.sh(FRA, "systemctl start zonegw")

    tls = site.path(peers[0], "/etc/raftreg/clients/operator/tls")
    with (
        _load(control, "upgrade_of_group", f"https://{peers[0]}:9292", servers["ams"], peers, tls) as failures,
        _load(control, "upgrade_of_single", f"https://{FRA}:9292", servers["fra"], peers, tls),
    ):
        # A peer that runs, but won't start again.
        addition = "/run/systemd/system/raftreg@b.service.d"
        site.sh(peers[1], rf"mkdir {addition}; printf '[Service]\nExecStartPre=false\n' >{addition}/a.conf")
        control.play("upgrade", "-e raftreg_wait_s=30", fails_with="raftreg@b: not healthy")
        require(upgraded() == [*peers[:2]], f"after the failure of the second machine, {upgraded()} are upgraded")
        site.sh(peers[1], f"rm -r {addition}; systemctl daemon-reload; systemctl restart raftreg@b")
        control.sh(upgrade)
    require(not failures, f"requests failed during the upgrade of the group: {failures[:3]}")
    require(len(upgraded()) == len(peers) + 2, f"only {upgraded()} are upgraded")
    site.sh(peers[0], "raftreg backup verify /var/backups/raftreg/before-*.backup && raftreg level raise")
    changed = control.play("deploy", "-e raftreg_zone=ams", fails_with="set up by hand")
    require(changed == 0, "the other playbook has changed a cloud that was set up by hand")
