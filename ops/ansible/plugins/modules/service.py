"""The module `service`: checks, restarts and waits for the peers and gateways of a machine."""

from __future__ import annotations

import hashlib
import http.client
import json
import os
import re
import shutil
import ssl
import subprocess
import time
import tomllib
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: service
short_description: Check, restart and wait for the peers and gateways of a machine
description:
  - The next configuration of a service lies beside the one in use, with the ending C(.ansible).
  - A peer is healthy if all voters are ready. A gateway is healthy if it is ready and online, reaches its stores
    and Keystone, all of its group vote, and no copy of image data is missing.
  - After a restart, neither may have an error that it did not have before, except that a credential expires or a
    limit is near.
options:
  name:
    description: The unit. By default all units of the package that are enabled or run.
    type: str
  state:
    description:
      - C(checked) checks the next configuration. A stopped service gets it, a running one returns C(needs_restart).
      - C(restarted) waits until the others can do without the service, restarts it with the next configuration, and
        waits until it is healthy.
      - C(spare) is the first step of C(restarted), before a package restarts the services.
      - C(healthy) only waits. It returns the C(units), a peer's C(cluster) and feature C(level), and the machine's
        C(turn) in an upgrade.
      - C(reachable) waits until C(url) responds.
      - C(drained) waits until a gateway has no pending or parked writes.
    type: str
    required: true
    choices: [checked, restarted, spare, healthy, reachable, drained]
  url:
    description: The health check behind a proxy.
    type: str
  read_at_start:
    description: Further files whose change needs a restart.
    type: list
    elements: str
    default: []
  wait_s:
    description: The longest wait for health, in seconds.
    type: int
    default: 0
"""

STATES = ("checked", "restarted", "spare", "healthy", "reachable", "drained")
SANDBOX = "/etc/systemd/system/zonegw.service.d/stores.conf"
UNITS = ("raftreg@*", "raftreg-observer@*", "zonegw", "zonegw-witness")
# Longer than an election, for which a check may wait.
REQUEST_TIMEOUT_S = 10.0
# For this long after a zone has lost its disk, each run warns of it.
LOST_DISK_WARNING_S = 24 * 3600
# A restarted service is ready before it has tried its stores and Keystone.
SETTLE_S = 5.0
# With an error in one of these components, a gateway fails requests.
VITAL_COMPONENTS = re.compile("keystone|tokens file|disk|store .*")
# Warnings that a credential expires or a limit is near. An upgrade may bring them to light, but no restart causes them.
FORECASTS = re.compile("^expiry: |; at the limit, ")


class Unhealthy(Exception):
    """A service or a command has failed a check. The message is the reason."""


class Service:
    """One systemd unit of the package: a peer, observer, gateway or witness. Methods raise Unhealthy."""

    def __init__(self, unit: str) -> None:
        self.unit = unit
        self.is_peer = "@" in unit
        directory = Path("/var/lib/raftreg", unit.partition("@")[2]) if self.is_peer else Path("/etc/zonegw")
        self._file = directory / ("raftreg.toml" if self.is_peer else "zonegw.toml")
        self._next = self._file.with_suffix(".toml.ansible")
        # It exists from before a restart until the service is healthy, so a repeated run stops here too.
        self._earlier_errors = directory / "errors-before-restart"
        self.status: dict[str, Any] = {}
        """The service's status at the last health check."""

    # The configuration.

    def is_outdated(self, read_at_start: list[str]) -> bool:
        """Return whether the next configuration differs, or it or a file in `read_at_start` is newer than the one in
        use.
        """
        if not self._file.exists() or self._file.read_bytes() != self._next.read_bytes():
            return True
        files = [file for file in (self._next, *map(Path, read_at_start)) if file.exists()]
        return any(file.stat().st_mtime_ns > self._file.stat().st_mtime_ns for file in files)

    def check(self) -> None:
        """Validate the next configuration with the program's `config check`."""
        command = ("raftreg", "config", "check") if self.is_peer else ("zonegw", "config", "check", "--config")
        _run(*command, str(self._next))

    def install_next_config(self) -> None:
        """Replace the configuration in use by the next one, without a restart."""
        unfinished = self._file.with_name(f".{self._file.name}.new")
        owner = self._next.stat()
        shutil.copy(self._next, unfinished)
        os.chown(unfinished, owner.st_uid, owner.st_gid)
        if not self.is_peer:
            shutil.copy(f"{SANDBOX}.ansible", SANDBOX)
        unfinished.replace(self._file)
        _run("systemctl", "daemon-reload")

    def prepare_restart(self, wait_s: int) -> None:
        """Wait until the cluster can do without this service, and record the errors that it has already."""
        _wait(self._require_spare, wait_s)
        if self.status and not self._earlier_errors.exists():
            self._earlier_errors.write_text(json.dumps(list(self.errors)))

    def restart(self, wait_s: int) -> None:
        """Restart the service with the next configuration, and wait until it is healthy."""
        self.prepare_restart(wait_s)
        self.install_next_config()
        # It stays outdated until it is healthy, so the next run does not go on to another machine.
        os.utime(self._file, (0, 0))
        _run("systemctl", "restart", self.unit)
        self.await_health(wait_s)
        os.utime(self._file)

    # Health.

    @property
    def main_pid(self) -> int:
        """The PID of the unit's main process, or 0 if it does not run."""
        return int(_run("systemctl", "show", "--value", "--property=MainPID", self.unit))

    @property
    def errors(self) -> dict[str, str]:
        """The errors of the last status, by component. A peer's errors name none, so their words serve as the key."""
        found = self.status.get("errors", {})
        return {re.sub(r"\S*\d\S*", "", error): error for error in found} if self.is_peer else dict(found)

    def await_health(self, wait_s: int) -> None:
        _wait(self._require_health, wait_s)
        if self._earlier_errors.exists():
            time.sleep(SETTLE_S)
            _wait(self._require_health, wait_s)
            self._earlier_errors.unlink()

    def await_response(self, url: str, wait_s: int) -> None:
        _wait(lambda: self._get(url, "; check HAProxy (`journalctl -u haproxy`) and raftreg_zone_address"), wait_s)

    def require_drained(self) -> None:
        status = json.loads(self._get(f"{self._own_url()}/zonegw/v1/status"))
        if status["queue_depth"] or status["parked"]:
            raise Unhealthy(
                f"it has {status['queue_depth']} pending and {status['parked']} parked writes, which the registry "
                "lacks. Read `zonegw status` and `zonegw parked list`, or give them up: -e raftreg_accept_loss=true"
            )

    def _require_health(self) -> None:
        self._require_ready()
        if re.search(
            r"(/usr/lib/raftreg/|/opt/raftreg).* \(deleted\)", Path(f"/proc/{self.main_pid}/maps").read_text()
        ):
            raise Unhealthy("it runs a release that is no longer installed; restart it")
        self._require_healthy_cluster()
        if not self.is_peer and (state := self.status.get("state", "online")) != "online":
            raise Unhealthy(f"its zone is {state}, and not in step with the registry: {self.errors}")
        known = json.loads(self._earlier_errors.read_text()) if self._earlier_errors.exists() else self.errors
        for part, error in self.errors.items():
            if not self.is_peer and VITAL_COMPONENTS.fullmatch(part):
                raise Unhealthy(f"{part}: {error}")
            if part not in known and not FORECASTS.search(error if self.is_peer else f"{part}: {error}"):
                raise Unhealthy(
                    f"it has a new error since its restart: {error}. Undo the change; to accept the error, delete "
                    f"{self._earlier_errors}"
                )

    def require_listed_group(self) -> None:
        """Check that the inventory lists every gateway of the group.

        An unlisted gateway still counts for the majority.
        """
        listed = self._settings().get("group", {}).get("raft_peers")
        for name, peer in self.status.get("group", {}).get("peers", {}).items():
            if listed and name not in listed and peer["api"]:  # a witness has none
                raise Unhealthy(
                    f"{name} is in its group, but not in the inventory: list it again, or stop it and run "
                    f"`zonegw peer remove {name}`"
                )

    def _require_spare(self) -> None:
        """Check that the cluster can do without this service during a restart."""
        try:
            self._require_ready()
        except Unhealthy:
            return  # It serves no client, and the restart may be the cure.
        self._require_healthy_cluster()

    def _require_ready(self) -> None:
        if not self.main_pid:
            raise Unhealthy("it does not run")
        # While a member waits for the others, only this port is open.
        if monitoring := self._settings().get("monitoring", {}).get("listen"):
            self._get(f"http://{monitoring}/readyz")
        elif self.unit != "zonegw-witness":
            self._get(f"{self._own_url()}/readyz")

    def _require_healthy_cluster(self) -> None:
        """Refresh `status`, and check the other voters of the registry or the group, and the group's copies."""
        if self.is_peer:
            self.status = json.loads(self._get(f"{self._own_url()}/registry/v1/status"))
            for name, voter in json.loads(self._get(f"{self._own_url()}/registry/v1/voters"))["voters"].items():
                self._get(f"{voter['api']}/readyz", f"; first repair or replace the peer {name}")
        elif self.unit == "zonegw":
            self.status = json.loads(self._get(f"{self._own_url()}/zonegw/v1/status"))
            if (group := self.status.get("group")) is None:
                return
            for name, peer in group["peers"].items():
                if not (peer["connected"] and peer["votes"]) or peer["recovering"]:
                    raise Unhealthy(f"{name} of its group is away, or does not vote yet")
            if (missing := self.status["copies_missing"]) != 0:
                raise Unhealthy(f"{missing or 'an unknown number of'} copies of image data are missing in its group")

    def _settings(self) -> dict[str, Any]:
        content = self._file.read_bytes()
        return tomllib.loads(content.decode("utf-16" if content[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig"))

    def _own_url(self) -> str:
        table = self._settings()["api" if self.is_peer else "images"]
        return f"{'https' if self.is_peer or 'tls_cert' in table else 'http'}://{table['listen']}"

    def _get(self, url: str, advice: str = "") -> bytes:
        # A certificate need not name the address that its owner listens on, and nothing secret is sent.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        if self.is_peer:
            files = {name: self._file.parent / path for name, path in self._settings()["tls"].items()}
            renewed = self._file.with_name(f"renewed-{hashlib.sha256(files['cert'].read_bytes()).hexdigest()[:16]}.pem")
            context.load_cert_chain(renewed if renewed.exists() else files["cert"], files["key"])
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )
        try:
            with opener.open(url, timeout=REQUEST_TIMEOUT_S) as response:
                return bytes(response.read())
        except urllib.error.HTTPError as error:
            lines = [line for line in error.read().decode(errors="replace").splitlines() if not line.startswith("[+]")]
            raise Unhealthy(f"{url} returns {error.code}: {'; '.join(lines)}") from None
        except (OSError, http.client.HTTPException) as error:
            raise Unhealthy(f"{url} does not answer: {getattr(error, 'reason', error)}{advice}") from None


def _run(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode != 0:
        raise Unhealthy(done.stderr.strip())
    return done.stdout


def _wait(require: Callable[[], object], wait_s: int) -> None:
    """Call `require` every second until it raises nothing. Raises Unhealthy after `wait_s`."""
    end = time.monotonic() + wait_s
    while True:
        try:
            require()
            return
        except (Unhealthy, FileNotFoundError, ProcessLookupError) as reason:  # The process may end at any time.
            if time.monotonic() > end:
                raise Unhealthy(f"not healthy after {wait_s} s (raftreg_wait_s): {reason}") from None
        time.sleep(1)


def _units() -> list[str]:
    """Return the package's units that are enabled or running on this machine."""
    patterns = [f"{unit}.service" for unit in UNITS]
    running = _run("systemctl", "list-units", "--plain", "--no-legend", "--state=active", *patterns).splitlines()
    enabled = [
        link.name for pattern in patterns for link in Path("/etc/systemd/system/multi-user.target.wants").glob(pattern)
    ]
    return sorted({line.split()[0].removesuffix(".service") for line in (*running, *enabled)})


def _apply_state(service: Service, parameters: dict[str, Any], is_dry_run: bool) -> dict[str, bool]:
    """Do what the parameter `state` asks for, and return the fields of the module's result."""
    state = parameters["state"]
    wait_s = parameters["wait_s"]
    if state == "healthy":
        service.await_health(wait_s)
        service.require_listed_group()
    elif state == "reachable":
        service.await_response(parameters["url"], wait_s)
    elif state == "drained":
        _wait(service.require_drained, wait_s)
    elif state == "spare" and not is_dry_run:
        service.prepare_restart(wait_s)
    elif state == "restarted" and not is_dry_run:
        service.restart(wait_s)
    elif state == "checked" and service.is_outdated(parameters["read_at_start"]):
        service.check()
        if service.main_pid:
            return {"needs_restart": True}
        if not is_dry_run:
            service.install_next_config()
        return {"changed": True}
    return {"changed": state == "restarted"}


def main() -> None:
    module = AnsibleModule(
        {
            "name": {"type": "str"}, "wait_s": {"type": "int", "default": 0},
            "state": {"type": "str", "required": True, "choices": STATES}, "url": {"type": "str"},
            "read_at_start": {"type": "list", "elements": "str", "default": []},
        },
        supports_check_mode=True,
    )  # fmt: skip
    parameters = module.params
    result = {"changed": False, "needs_restart": False}
    services = [Service(unit) for unit in ([parameters["name"]] if parameters["name"] else _units())]
    if not services:
        module.fail_json(msg="No peer or gateway is enabled or runs on this machine.")
    for service in services:
        try:
            result |= _apply_state(service, parameters, module.check_mode)
        except (Unhealthy, OSError, tomllib.TOMLDecodeError) as reason:
            module.fail_json(msg=f"{service.unit}: {reason}. See `journalctl -u {service.unit}` on this machine.")
        for name, error in service.errors.items():
            module.warn(
                f"{service.unit}: {error}" if service.is_peer else f"zone {service.status['zone']}, {name}: {error}"
            )
        if (began := service.status.get("began_empty")) and time.time() - began["at_us"] / 1e6 < LOST_DISK_WARNING_S:
            module.warn(
                f"zone {service.status['zone']} began anew on an empty disk. Its queued writes are lost, and so are "
                "the data of the images that `raftreg image lost` lists."
            )
    leads = any(service.status.get("group", {}).get("leads", False) for service in services)
    turn = 2 * (not any(service.is_peer for service in services)) + leads
    cluster = {key: services[0].status.get(key) for key in ("cluster_id", "epoch")}
    levels = [service.status["level"]["in_force"] for service in services if service.is_peer and service.status]
    units = [service.unit for service in services]
    module.exit_json(**result, cluster=cluster, level=min(levels, default=None), units=units, turn=turn)


if __name__ == "__main__":
    main()
