"""`first-hour`: from fresh Debian machines to an image that is uploaded in one zone and downloaded in the other.

It builds the Debian package and types the commands of install.md and first-cluster.md on machines with a real systemd
(`ops.soak.machines`; needs root). Only the Keystones are given. No command and no start of a service may fail. Then the
units and the package must do what install.md says, and the pages on upgrades and backups are followed too.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

from chaos.checkout import ROOT, RUN_DIR
from chaos.cluster.processes import ProcessError
from ops.dev import keystone, setup
from ops.dev.guide_pages import blocks_of, commands_of
from ops.package import deb, release
from ops.soak import machines
from ops.soak.machines import Machines
from ops.soak.outcome import Outcome

DIRECTORY = RUN_DIR / "soak" / "first-hour"
FIRST = "10.0.0.1"
SPARE = "10.0.0.4"
AMS = "10.0.1.1"
FRA = "10.0.2.1"
KEYSTONES = {"ams": "10.0.1.2", "fra": "10.0.2.2"}
BACKUP_SERVER = "10.0.0.8"
# The words that a reader replaces with something from the output.
_PLACEHOLDERS = {
    "TOKEN": r"(?:--join|zonegw join) (\S+)",
    "ORIGIN": r"--after (\S+)",
    "DEMO_ID": r"(?m)^([0-9a-f]{32})$",
}
# A reader types these some seconds after the command before: a leader is elected by then, and a change has spread.
_MAY_BE_REPEATED = re.compile(r"raftreg (status|level|verify|image list)|zonegw status|openstack .* image save")
_INSTALL = "apt install -y ./raftreg_*.deb"


class Reader:
    """Types the commands of the guide's pages. `repeated` has those that succeeded only when they were typed again."""

    def __init__(self, site: Machines, values: dict[str, str], keystones: dict[str, keystone.Keystone]) -> None:
        self._site = site
        self._values = values
        self._keystones = keystones
        self._output = ""
        self._machines = [FIRST]
        self.repeated: list[str] = []

    def follow(self, page: str, *headings: str) -> int:
        """Type all blocks, or those below `headings`. Return the number of commands, counted once for each machine."""
        typed = 0
        for block in blocks_of(page):
            if block.language == "sh" and (not headings or set(headings) & set(block.headings)):
                self._machines = block.machines or self._machines
                for machine in self._machines:
                    for command in commands_of(block.text):
                        self._type(self._values.get(machine, machine), command)
                        typed += 1
        return typed

    def _type(self, machine: str, command: str) -> None:
        copied = {word: found[-1] for word, form in _PLACEHOLDERS.items() if (found := re.findall(form, self._output))}
        for word, value in (self._values | copied).items():
            command = command.replace(word, value)
        if machine in self._keystones:
            self._keystones[machine].manage(*command.partition("keystone-manage ")[2].split())
            return
        try:
            self._output += self._site.sh(machine, command)
        except ProcessError:
            if not _MAY_BE_REPEATED.match(command):
                raise
            self.repeated.append(command)
            self._site.until(machine, command)


async def run() -> Outcome:
    try:
        machines.check_possible()
        return await asyncio.to_thread(_run)
    except release.Skipped as reason:
        return Outcome("first-hour", skipped=str(reason))


def _run() -> Outcome:
    shutil.rmtree(DIRECTORY, ignore_errors=True)
    package = deb.build(release.build_wheel(ROOT, DIRECTORY), DIRECTORY)
    setup.prepare(setup.OPENSTACK)
    outcome = Outcome("first-hour", {"transcript": str((DIRECTORY / "transcript").relative_to(ROOT))})
    with contextlib.closing(Machines(DIRECTORY, [package])) as site, contextlib.ExitStack() as stack:
        values = {"PASSWORD": "pa55word"}
        keystones = {}
        for zone, address in KEYSTONES.items():
            server = keystones[address] = stack.enter_context(keystone_at(site, address, DIRECTORY / zone, zone))
            values[f"https://keystone.{zone}.example:5000/v3"] = server.auth_url
            site.sh(FIRST, f"echo {openrc(server, zone)} >{zone}-openrc")
        reader = Reader(site, values, keystones)
        try:
            began = time.monotonic()
            commands = reader.follow("first-cluster.md")
            failed = failed_starts(site)
            outcome.figures |= {
                "machines": len(site.started), "commands": commands, "repeated": len(reader.repeated),
                "failed_starts": len(failed), "guide_s": round(time.monotonic() - began),
            }  # fmt: skip
            outcome.require(not failed, f"services have failed: {failed}")
            for machine in (SPARE, BACKUP_SERVER):
                site.sh(machine, _INSTALL)
            later = sum(map(reader.follow, ("install.md", "upgrade.md", "backup.md")))
            outcome.figures |= {"later_commands": later, "all_repeated": reader.repeated}
            for check in (_check_group_with_witness, _check_observer, _check_scheduled_backup):
                check(site)
            outcome.require(failed_starts(site) == failed, f"services have failed later: {failed_starts(site)}")
            _check_restarts(site)
            outcome.require(failed_starts(site) != failed, "starts that failed on purpose were not counted")
            _upgrade_and_purge(site)
        except ProcessError as error:
            outcome.problems.append(str(error))
        for machine in site.started:
            site.sh(machine, "journalctl --no-pager -u 'raftreg*' -u 'zonegw*'", status=None)
    return outcome


@contextlib.contextmanager
def keystone_at(site: Machines, address: str, directory: Path, region: str) -> Iterator[keystone.Keystone]:
    """Run a Keystone at an address of the machines' network."""
    with contextlib.ExitStack() as stack, site.thread(address) as thread:
        yield thread.submit(stack.enter_context, keystone.keystone(directory, region=region, host=address)).result()


def openrc(server: keystone.Keystone, region: str) -> str:
    """Return the shell command that sets the login variables of a Keystone's administrator."""
    login = f"OS_USERNAME={keystone.USER} OS_PASSWORD={keystone.PASSWORD} OS_PROJECT_NAME={keystone.PROJECT}"
    domains = "OS_USER_DOMAIN_ID=default OS_PROJECT_DOMAIN_ID=default"
    return f"export OS_AUTH_URL={server.auth_url} OS_REGION_NAME={region} {login} {domains}"


def failed_starts(site: Machines) -> list[str]:
    logs = (site.sh(machine, "journalctl --no-pager --output=cat _PID=1") for machine in site.started)
    return [line for log in logs for line in log.splitlines() if "Failed with result" in line]


def _check_group_with_witness(site: Machines) -> None:
    """Turn *fra* into a group with a witness. Root creates all its files, and the services must be able to use them."""
    table = r"""printf '[group]\ndirectory = "group"\nraft_listen = "0.0.0.0:9390"\n'"""
    config = "/etc/zonegw/zonegw.toml"
    site.sh(FRA, f"""systemctl stop zonegw; {{ {table}; echo 'api_listen = "0.0.0.0:9391"'; }} >>{config}""")
    site.sh(FRA, f"zonegw group init a --raft {FRA}:9390 --api {FRA}:9391; systemctl start zonegw")
    site.until(FRA, f"curl -sf --cacert /etc/zonegw/tls/images-ca.pem https://{FRA}:9292/readyz")
    adding = f"zonegw peer add w --raft {SPARE}:9390 --witness --json"
    (token,) = re.findall(r'"token": "(\S+)"', site.sh(FRA, adding))
    site.sh(SPARE, f"""{{ echo 'data_dir = "/var/lib/zonegw"'; {table}; }} >{config}""")
    site.sh(SPARE, f"zonegw join --witness {token}; systemctl enable --now zonegw-witness")
    site.until(FRA, "zonegw status --json | grep '\"voters_connected\": 2'")
    site.sh(FIRST, ". ./fra-openrc; openstack $ALICE image create --file first.raw second; . ./ams-openrc")
    site.until(FIRST, "openstack $ALICE image save --file copy.raw second && cmp first.raw copy.raw")


def _check_observer(site: Machines) -> None:
    site.sh(FIRST, f"raftreg observer add /etc/raftreg near={SPARE}:9591")
    site.sh(FIRST, f"scp -r /etc/raftreg/near {SPARE}:/var/lib/raftreg/")
    site.sh(SPARE, "systemctl enable --now raftreg-observer@near")
    site.until(FIRST, f"raftreg image list --json --endpoint https://{SPARE}:9591 | grep second")


def _check_scheduled_backup(site: Machines) -> None:
    """Wait for a scheduled backup, which a second process makes inside the unit's sandbox."""
    site.until("10.0.0.2", "ls /var/lib/raftreg/b/backups/*-b-*.backup")


def _check_restarts(site: Machines) -> None:
    """Check that systemd restarts a service after a crash, but not after a mistake in its configuration."""
    for machine, unit, config in (
        ("10.0.0.3", "raftreg@c", "/var/lib/raftreg/c/raftreg.toml"), (AMS, "zonegw", "/etc/zonegw/zonegw.toml"),
    ):  # fmt: skip
        site.sh(machine, f"systemctl kill --signal=KILL {unit}")
        site.until(machine, f"[ $(systemctl show -P NRestarts {unit}) = 1 ] && systemctl is-active {unit}")
        site.sh(machine, f"sed -i '1i no_such_key = 1' {config}; systemctl restart {unit}", status=1)
        # A unit that waits for its restart is "activating".
        site.sh(machine, f"systemctl is-failed {unit}")
        site.until(machine, f"journalctl -u {unit} | grep no_such_key")
        site.sh(machine, f"sed -i 1d {config}; systemctl start {unit}")


def _upgrade_and_purge(site: Machines) -> None:
    """Check that a reinstallation restarts the services, and that a purge stops them and keeps the data."""
    for machine, unit, data in (
        ("10.0.0.3", "raftreg@c", "/var/lib/raftreg/c/store"), (AMS, "zonegw", "/var/lib/zonegw/store"),
    ):  # fmt: skip
        site.sh(machine, f"BEFORE=$(systemctl show -P MainPID {unit})")
        site.sh(machine, f"{_INSTALL} --reinstall")
        site.sh(machine, f"systemctl is-active {unit} && [ $(systemctl show -P MainPID {unit}) != $BEFORE ]")
        site.sh(machine, "apt purge -y raftreg")
        site.sh(machine, f"! systemctl is-active {unit} && ! ls /etc/systemd/system/*.wants | grep {unit}")
        site.sh(machine, f"[ ! -e /usr/lib/raftreg -a -s {data}/data.mdb ]")
        site.sh(machine, _INSTALL)
        site.sh(machine, f"systemctl enable --now {unit}")
    download = ". ./ams-openrc && openstack $ALICE image save --file again.raw first"
    site.until(FIRST, f"{download} && cmp first.raw again.raw")
