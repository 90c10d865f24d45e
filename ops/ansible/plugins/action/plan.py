"""The action `plan`: checks the inventory against the machines and the keys, and returns each machine's desired state.

It changes nothing, and returns no secret. A machine takes part in the run if its variable `inspected` has the output of
inspect.sh. The machines that --limit leaves out don't have it.
"""

from __future__ import annotations

import difflib
import hashlib
import re
import tomllib
from collections.abc import Container, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from ansible.errors import AnsibleError
from ansible.plugins.action import ActionBase

from ..plugin_utils import backups, clusters, keys, monitoring, packages, registry, renewals, restrictions
from ..plugin_utils.errors import Refused
from ..plugin_utils.keys import is_address
from ..plugin_utils.rendering import as_options, as_toml, leaves

Table = dict[str, Any]

PEERS = "raftreg_peers"
GATEWAYS = "raftreg_gateways"
BACKUP_HOSTS = "raftreg_backup_hosts"
# The variables without `raftreg_`, with their types: of the whole cloud, of a zone, of a machine, and of a
# monitoring host.
CLOUD_VARIABLES: Table = {
    "package": str, "secrets": str, "rules": dict, "wait_s": int, "restore": str, "bootstrap_registry": bool,
    "bootstrap_zones": str, "retire": str, "new_home": str, "accept_loss": bool, "restrictions": dict,
    "force_restrictions": bool, "extend_images_ca": bool,
}  # fmt: skip
ZONE_VARIABLES: Table = dict.fromkeys((
    "zone_address", "public_address", "tls_pem", "tls_ca", "keystone_url", "keystone_ca", "region", "admin_user",
    "admin_password", "admin_project", "backup_host",
), str) | {"server_backups": dict, "gateway_tls": bool}  # fmt: skip
MACHINE_VARIABLES: Table = {
    "address": str, "zone": str, "peer_settings": dict, "gateway_settings": dict, "gateway_files": dict, "wheel": bool,
}  # fmt: skip
MONITORING_VARIABLES: Table = {"monitoring_directory": str, "alert_receivers": dict, "alertmanager_group": str}
VARIABLES = CLOUD_VARIABLES | ZONE_VARIABLES | MACHINE_VARIABLES | MONITORING_VARIABLES
# Enough for an election and a restart on a busy machine, but not to fill a large disk again.
WAIT_S = 300
# HAProxy has the ports that clients and other zones know. The gateway listens behind it.
IMAGES_PORT = 9292
INTERZONE_PORT = 9293
GATEWAY_IMAGES_PORT = 9392
GATEWAY_INTERZONE_PORT = 9393
# The number of servers in the shipped haproxy.cfg.
PROXIED_MAX = 3
_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,59}[A-Za-z0-9])?")
_TLS = {"ca": "tls/ca.pem", "cert": "tls/cert.pem", "key": "tls/key.pem"}
_PROXY_CERT = "proxy-cert.pem"
# For the connections from HAProxy. The files have the same names in the zone's directory of raftreg_secrets.
_GATEWAY_TLS = {"tls_cert": "tls/gateways-cert.pem", "tls_key": "tls/gateways-key.pem"}
_TYPE_DESCRIPTIONS = {
    str: "a string; put it in quotes",
    dict: "a mapping, such as {name: value}",
    int: "a whole number",
    bool: "true or false",
}
_BACKUPS = {"directory": "/var/backups/raftreg", "every_s": 3600}
# The authorities that the control machine trusts, as Debian, Red Hat and SUSE keep them.
_TRUSTED = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem")


class ActionModule(ActionBase):  # type: ignore[misc]
    _requires_connection = False

    def run(self, tmp: None = None, task_vars: Any = None) -> Table:
        try:
            if missing := {PEERS, GATEWAYS} - set(task_vars["groups"]):
                raise Refused(f"The inventory has no group {min(missing)}. Add it, even if it is empty.")
            groups = {group: list(task_vars["groups"].get(group, ())) for group in (PEERS, GATEWAYS, BACKUP_HOSTS)}
            hosts = {host: task_vars["hostvars"][host] for members in groups.values() for host in members}
            is_upgrade, retires = (self._task.args.get(name) in (True, "True") for name in ("upgrade", "retire"))
            needed = (
                ("package", "wait_s", "wheel") if is_upgrade else (*CLOUD_VARIABLES, "zone") if retires else VARIABLES
            )
            variables = {host: self._read_variables(host, host_vars, needed) for host, host_vars in hosts.items()}
            states = {
                host: _parse_sections(host_vars["inspected"]["stdout"])
                for host, host_vars in hosts.items()
                if "inspected" in host_vars
            }
            groups[monitoring.GROUP] = list(task_vars["groups"].get(monitoring.GROUP, ()))
            plan = _Plan(groups, variables, states, Path(task_vars["inventory_dir"] or "."))
            if retires:
                return plan.for_retirement(task_vars["ansible_play_hosts_all"])
            if is_upgrade:
                return plan.for_upgrade()
            monitors = {
                host: self._read_variables(host, task_vars["hostvars"][host], MONITORING_VARIABLES)
                for host in groups[monitoring.GROUP]
            }
            return plan.for_deployment(monitors, self._task.check_mode)
        except (Refused, OSError) as error:
            return {"failed": True, "msg": f"{error} Nothing was changed."}

    def _read_variables(self, host: str, host_vars: Mapping[str, Any], needed: Container[str]) -> Table:
        """Return a host's `needed` variables without the prefix `raftreg_`. Raises Refused for an invalid variable.

        The other variables are not evaluated, so that an upgrade needs no password.
        """
        variables = {"address": str(host_vars.get("ansible_host", host))}
        for full_name in [name for name in host_vars if name.startswith("raftreg_")]:
            if (name := full_name.removeprefix("raftreg_")) not in VARIABLES:
                closest = difflib.get_close_matches(name, VARIABLES, 1, 0)[0]
                raise Refused(f"{host}: there is no variable {full_name}. Did you mean raftreg_{closest}?")
            if name not in needed:
                continue
            try:
                # Before ansible-core 2.19, hostvars leaves an expression with an undefined variable as it is.
                value = _to_builtin(self._templar.template(host_vars[full_name]))
            except AnsibleError:  # Its message has the value.
                raise Refused(
                    f"{host}: {full_name} has an expression that can't be evaluated, as with an undefined variable or "
                    "a missing file. If its braces are text, write !unsafe before the value."
                ) from None
            if VARIABLES[name] is int and str(value).isdecimal():
                value = int(value)
            if VARIABLES[name] is bool:  # -e gives strings
                value = {"true": True, "yes": True, "false": False, "no": False}.get(str(value).lower(), value)
            if value == "":
                raise Refused(
                    f"{host}: {full_name} is empty. If it is read from the environment, set the variable there."
                )
            if value is not None and type(value) is not VARIABLES[name]:
                raise Refused(f"{host}: {full_name} must be {_TYPE_DESCRIPTIONS[VARIABLES[name]]}.")
            variables |= {} if value is None else {name: value}
        return variables


class _Plan:
    """Computes the desired state for the playbooks `deploy`, `upgrade` and `retire`. Methods raise Refused.

    `variables` has the variables of every machine, and `states` the inspected state of each machine in this run.
    """

    def __init__(self, groups: dict[str, list[str]], variables: Table, states: Table, directory: Path) -> None:
        self._peers = sorted(groups[PEERS])
        self._gateways = groups[GATEWAYS]
        self._is_monitored = bool(groups[monitoring.GROUP])
        self._variables = variables
        self._states = states
        self._directory = directory
        self._cloud = self._shared_variables(CLOUD_VARIABLES, list(variables), "the whole cloud", may_lack=True)
        self._secrets = self._path(self._cloud.get("secrets", "raftreg-secrets"))

    def for_upgrade(self) -> Table:
        """Return the package for each machine in this run."""
        found = packages.find(self._path(self._cloud.get("package", ".")))
        return {
            "packages": {
                host: packages.choose(host, state, found, self._variables[host].get("wheel", False))
                for host, state in self._states.items()
            },
            "wait_s": self._cloud.get("wait_s", WAIT_S),
        }

    def for_retirement(self, in_run: list[str]) -> Table:
        """Check that the zone in raftreg_retire can be retired, and return the steps of the playbook `retire`."""
        zone, new_home = (self._cloud.get(name, "") for name in ("retire", "new_home"))
        accepts_loss = self._cloud.get("accept_loss", False)
        hosts = [host for host in self._gateways if self._variables[host].get("zone") == zone]
        if absent := set(hosts) - set(in_run):
            raise Refused(f"{min(absent)} is left out. Run without --limit; if that machine is lost, delete its line.")
        row = registry.check_retirement(self._secrets, zone, new_home, accepts_loss)
        if row["live"] and not hosts:
            raise Refused(f"The zone {zone} is running. List its gateways again, so that this playbook can stop them.")
        if row["gateways"] and not (hosts or accepts_loss or "retired" in row):
            raise Refused(
                f"The zone {zone} may only be partitioned, and hold writes that the registry has not seen. List its "
                "gateways again, so that this playbook can check them. If they are lost, add "
                "-e raftreg_accept_loss=true."
            )
        return {
            "warnings": [] if hosts else [f"The report lacks what {zone} wrote after it last reached the registry."],
            "zone": zone,
            "new_home": new_home,
            "retiring": hosts,
            "must_drain": not accepts_loss and "retired" not in row,
            "secrets": str(self._secrets),
            "wait_s": self._cloud.get("wait_s", WAIT_S),
        }

    def for_deployment(self, monitors: Table, is_dry_run: bool) -> Table:
        """Check the whole inventory, and return the steps and configurations of the playbook `deploy`.

        `monitors` has the variables of each monitoring host.
        """
        if "retire" in self._cloud:
            raise Refused("raftreg_retire is for the playbook raftreg.cloud.retire.")
        if len(self._peers) % 2 == 0:
            raise Refused(f"The group {PEERS} has {len(self._peers)} machines. Give it three or five.")
        for group in (self._peers, self._gateways):
            if len({self._address(host) for host in group}) != len(group):
                raise Refused(f"Two of {', '.join(group)} have the same address. List each machine under one name.")
        by_zone: dict[str, list[str]] = {}
        for host in self._gateways:
            if "zone" not in self._variables[host]:
                raise Refused(f"{host} is in {GATEWAYS}, and needs the variable raftreg_zone.")
            by_zone.setdefault(_check_name(self._variables[host]["zone"], f"{host}: raftreg_zone"), []).append(host)
        if alike := [zone for zone in by_zone if [other.lower() for other in by_zone].count(zone.lower()) > 1]:
            raise Refused(f"The zones {' and '.join(alike)} differ only in their capitals. Spell each zone in one way.")
        keys.check_authority(self._secrets / "registry", r".*/tls/ca\.pem", list(self._variables), self._states)
        renewals.check_operator(self._secrets)
        package = self.for_upgrade()
        steps, members, existing_zones = self._plan_clusters(by_zone)
        for host, chosen in package["packages"].items():
            self._check_machine(host, members)
            packages.check_same_release(host, self._states[host]["version"], chosen)
        zones: dict[str, Table] = {
            zone: self._plan_zone(zone, hosts) | {"holds_public": self._holds_public(zone, hosts)}
            for zone, hosts in by_zone.items()
            if self._states.keys() & set(hosts)
        }
        peers = {host: self._plan_peer(host, steps) for host in self._peers if host in self._states}
        rules = self._cloud.get("rules", {})
        backup_steps, warnings = backups.plan(by_zone, self._variables, self._states)
        issued = {name: zone["tls_pem"] for name, zone in zones.items() if "tls_names" in zone}
        renewal_steps = renewals.plan(self._secrets, {name: by_zone[name] for name in zones}, issued, self._states)
        warnings += renewal_steps.pop("warnings")
        extends_images_ca = self._cloud.get("extend_images_ca", False)
        if issued or extends_images_ca:
            warnings += renewals.check_images_authority(self._secrets, extends_images_ca, self._states)
        additions = self._plan_additions(by_zone, existing_zones, steps["voters"]["begins"])
        if is_dry_run:
            clusters.check_dry_run(steps, [host for host, state in self._states.items() if not state["version"]])
        return package | steps | additions | {
            "secrets": str(self._secrets),
            "warnings": steps["warnings"] + warnings,
            "backups": backup_steps,
            "monitoring": self._plan_monitoring(monitors, by_zone),
            "renewals": renewal_steps,
            "extends_images_ca": extends_images_ca,
            "changes_peers": steps["changes_peers"] or any(peer["is_adopted"] for peer in peers.values()),
            "peer_options": [
                f"--peer={_peer_name(host)}={self._endpoint(host, 9590)},{self._endpoint(host, 9591)}"
                for host in self._peers
            ],
            "gateway_options": [f"--gateway={zone}-1={zone}" for zone in zones],
            "rules": {name: as_options(rules[name], f"raftreg_rules.{name}", "raftreg rule set") for name in rules},
            "peers": peers,
            "zones": zones,
            "gateways": {
                host: self._plan_gateway(host, name, zone, by_zone[name])
                for name, zone in zones.items() for host in by_zone[name] if host in self._states
            },
        }  # fmt: skip

    def _plan_additions(self, by_zone: dict[str, list[str]], existing: set[str], registry_begins: bool) -> Table:
        """Check that each new zone has its projects, and return the arguments and the condition of `restrict`.

        That action repeats the check with the running registry. A run that only maintains zones doesn't need it.
        """
        project_lists = restrictions.plan(self._cloud.get("restrictions", {}), by_zone)
        restrictions.find_first_zone(by_zone, project_lists, existing)
        in_run = [hosts for hosts in by_zone.values() if self._states.keys() & set(hosts)]
        have_run = all(clusters.has_run([*map(self._machine, hosts)]) for hosts in in_run)
        return {
            "zone_names": list(by_zone),
            "restrictions": project_lists,
            "may_add_zones": registry_begins or not have_run or not existing.issuperset(by_zone),
        }

    def _plan_monitoring(self, monitors: Table, by_zone: dict[str, list[str]]) -> Table:
        """Return the monitoring hosts, and their scrape targets. These include the machines outside this run."""
        if not monitors:
            if any("alert_receivers" in variables for variables in self._variables.values()):
                raise Refused(f"raftreg_alert_receivers needs a machine in the group {monitoring.GROUP}.")
            return {"hosts": [], "targets": []}

        def addresses(hosts: list[str], variable: str, port: int) -> list[str]:
            return [
                monitoring.scrape_address(
                    self._variables[host].get(variable, {}),
                    _bracketed(self._address(host)),
                    port,
                    f"{host}: raftreg_{variable}",
                )
                for host in hosts
            ]

        peers = addresses(self._peers, "peer_settings", monitoring.PEER_PORT)
        targets = [{"labels": {"job": "raftreg"}, "targets": peers}]
        for zone, hosts in by_zone.items():
            gateways = addresses(hosts, "gateway_settings", monitoring.GATEWAY_PORT)
            targets.append({"labels": {"job": "zonegw", "zone": zone}, "targets": gateways})
        return {"hosts": [monitoring.plan_host(host, monitors[host]) for host in monitors], "targets": targets}

    def _monitoring_listen(self, host: str, port: int) -> str:
        """Return the default of monitoring.listen. It has no authentication, so it is local unless it is scraped."""
        return self._endpoint(host, port) if self._is_monitored else f"127.0.0.1:{port}"

    def _plan_clusters(self, by_zone: dict[str, list[str]]) -> tuple[Table, dict[str, str], set[str]]:
        """Return the steps that bootstrap clusters and change the peers, and the registry's members and zones."""
        recorded = clusters.recorded_peers(self._secrets)
        listed = self._endpoints(self._peers, 9590)
        running = registry.Registry()
        if clusters.has_started(self._secrets) and recorded:
            running = registry.query(self._secrets, [*recorded.values(), *listed.values()])
        peers = [self._machine(host, self._endpoint(host, 9590)) for host in self._peers]
        zones = {zone: [*map(self._machine, hosts)] for zone, hosts in by_zone.items()}
        backup = {"restore": self._file(self._cloud["restore"], "restore")} if "restore" in self._cloud else {}
        steps = clusters.plan(self._secrets, peers, zones, running, self._cloud | backup)
        # Only after such a plan are the listed peers known to be all of the voters.
        is_exact = running.members or steps["voters"]["begins"]
        units = {
            host: re.findall(r"wants/raftreg@(.*)\.service", "\n".join(self._states[host])) for host in self._states
        }
        steps |= {
            "is_new": not recorded,
            "changes_peers": bool(recorded)
            and any((recorded != listed, *map(steps["voters"].get, ("joining", "leaving")))),
            "former_peers": sorted(recorded.keys() - listed.keys()),
            "removed_peers": {
                host: [name for name in names if is_exact and name not in listed] for host, names in units.items()
            },
        }
        return steps, running.members, clusters.existing_zones(self._secrets, zones, running, steps)

    def _machine(self, host: str, address: str = "") -> clusters.Machine:
        return clusters.Machine(host, _peer_name(host), address or self._address(host), self._states.get(host, {}))

    # What must hold before anything is changed.

    def _check_machine(self, host: str, voters: Mapping[str, str]) -> None:
        """Refuse a machine that lacks a program, has hand-written configuration, or has another zone or name."""
        state = self._states[host]
        needed = {"tar", "haproxy", "openssl"} if host in self._gateways else {"tar"}
        if " " not in state["system"] and (missing := sorted(needed - set(state["programs"].split()))):
            raise Refused(f"{host}: install {' and '.join(missing)}. The playbook can do that only with apt.")
        # `raftreg join` has written the file of a new voter.
        is_new_peer = host in self._peers and _peer_name(host) not in voters
        files = [f"/var/lib/raftreg/{_peer_name(host)}/raftreg.toml"] if is_new_peer else []
        for file in files + (["/etc/zonegw/zonegw.toml"] if host in self._gateways else []):
            if file in state and f"{file}.ansible" not in state:
                raise Refused(f"{host}: {file} was written by hand, and would be lost. Use only raftreg.cloud.upgrade.")
        if host not in self._gateways:
            return
        if state["proxies"]:
            raise Refused(
                f"{host}: /etc/haproxy/haproxy.cfg serves something else, and would be lost. Use another machine, or "
                "delete the file if it is only your system's sample."
            )
        before = self._configured(host)
        if before.get("zone", self._variables[host]["zone"]) != self._variables[host]["zone"]:
            raise Refused(f"{host} is a gateway of the zone {before['zone']}. Correct its raftreg_zone, or wipe it.")
        if before.get("group", {}).get("name", _peer_name(host)) != _peer_name(host):
            raise Refused(f"{host} is called {before['group']['name']} in its group. Use that name in the inventory.")

    # The desired state of each machine.

    def _plan_peer(self, host: str, steps: Table) -> Table:
        """Return a peer's addresses and configuration."""
        name = _peer_name(host)
        voters = steps["voters"]
        has_data, has_file, is_managed = (
            f"/var/lib/raftreg/{name}/{file}" in self._states[host]
            for file in ("store/data.mdb", "raftreg.toml", "raftreg.toml.ansible")
        )
        is_adopted = name in voters["joining"] or (has_file and not is_managed)
        if not (is_adopted or voters["begins"] or (self._secrets / "registry" / name / "tls/cert.pem").exists()):
            raise Refused(
                f"{self._secrets} lacks the certificate of {name}. Restore a newer backup of it; or run `raftreg peer "
                f"remove {name}` and move /var/lib/raftreg/{name} away, so that this playbook adds the peer again."
            )
        fixed = {
            "name": name, "data_dir": ".", "declared": True, "tls": _TLS,
            "raft": {"listen": self._endpoint(host, 9590), "peers": self._endpoints(self._peers, 9590)},
            "api": {
                "listen": self._endpoint(host, 9591),
                "peers": {peer: f"https://{address}" for peer, address in self._endpoints(self._peers, 9591).items()},
            },
        }  # fmt: skip
        defaults: Table = {"monitoring": {"listen": self._monitoring_listen(host, monitoring.PEER_PORT)}}
        if steps["is_new"] or (self._secrets / "schedule-backups").exists():
            defaults["backup"] = _BACKUPS
        return {
            "name": name,
            "raft": self._endpoint(host, 9590),
            "api": self._endpoint(host, 9591),
            "toml": as_toml(self._merge_settings(host, "peer_settings", defaults, fixed | {"bootstrap": False})),
            "record": as_toml(fixed),
            "has_data": has_data,
            "is_adopted": is_adopted,
        }

    def _plan_zone(self, name: str, hosts: list[str]) -> Table:
        """Return what the gateways of a zone share: addresses, certificates and the Keystone account."""
        variables = self._shared_variables(ZONE_VARIABLES, hosts, f"the zone {name}")
        secrets = self._secrets / "zones" / name
        inside = _check_host(variables.get("zone_address", self._address(hosts[0])), "raftreg_zone_address")
        public = _check_host(variables.get("public_address", inside), "raftreg_public_address")
        issued = self._secrets / "registry"
        copies = {f"tls/{file}": f"{issued}/gateways/{name}-1/tls/{file}" for file in ("cert.pem", "key.pem")}
        copies["tls/ca.pem"] = f"{issued}/ca.pem"
        zone: Table = {
            "first": next(host for host in hosts if host in self._states), "secrets": str(secrets), "copies": copies,
            "is_group": clusters.is_group(self._secrets, name, [*map(self._machine, hosts)]),
            "host": _bracketed(inside), "advertise": f"https://{_bracketed(inside)}:{INTERZONE_PORT}",
            "machines": sorted(map(self._address, hosts)),
        }  # fmt: skip
        if zone["is_group"]:
            keys.check_authority(secrets / "group", r".*/group-authority/ca\.pem", hosts, self._states)
            copies |= {f"group-authority/{file}": f"{secrets}/group/{file}" for file in ("ca.pem", "ca.key")}
        zone["has_gateway_tls"] = variables.get("gateway_tls", self._has_gateway_tls(name, hosts))
        if zone["has_gateway_tls"]:
            copies |= {file: str(secrets / Path(file).name) for file in _GATEWAY_TLS.values()}
        zone["trusted"] = [file for file in _TRUSTED if Path(file).exists()][:1]
        zone["trusted"] += [self._file(variables[key], key) for key in ("tls_ca", "keystone_ca") if key in variables]
        if "tls_pem" in variables:
            zone["tls_pem"] = self._file(variables["tls_pem"], "tls_pem")
            keys.check_certificate(zone["tls_pem"], [inside, public])
            authorities = [self._file(variables["tls_ca"], "tls_ca")] if "tls_ca" in variables else []
        else:
            keys.check_images_authority(self._secrets)
            names = sorted({inside, public, *map(self._address, hosts)})
            zone["tls_names"] = ",".join(f"{'IP' if is_address(tls_name) else 'DNS'}:{tls_name}" for tls_name in names)
            # Other names need another certificate.
            zone["tls_pem"] = f"{secrets}/images-{hashlib.sha256(zone['tls_names'].encode()).hexdigest()[:8]}.pem"
            authorities = [str(self._secrets / "images-ca.pem")]
            zone["trusted"] += authorities
        zone["tls_chain"] = [zone["tls_pem"], *authorities]
        zone["advice"] = [f"The Images API of {name} is at https://{_bracketed(public)}:{IMAGES_PORT}."]
        zone["advice"] += [
            f"Copy {file} to its clients. Name it in OS_CACERT, in `cafile` of nova.conf's [glance], and in "
            "`glance_ca_certificates_file` of cinder.conf."
            for file in authorities
        ]
        if "keystone_url" not in variables:
            if "server_backups" in variables:
                raise Refused(f"{hosts[0]}: raftreg_server_backups needs raftreg_keystone_url.")
            return zone
        url = urlsplit(variables["keystone_url"])
        if url.scheme not in ("http", "https") or "@" in url.netloc:
            raise Refused(f"{hosts[0]}: raftreg_keystone_url must be like https://HOST:5000/v3.")
        if "admin_password" not in variables:
            raise Refused(f"{hosts[0]}: set raftreg_admin_password to the password of Keystone's administrator.")
        zone["user"] = f"zonegw-{name}"
        zone["login"] = {
            "url": variables["keystone_url"].rstrip("/").removesuffix("/v3") + "/v3",
            "region": variables.get("region", name),
            "user": variables.get("admin_user", "admin"), "project": variables.get("admin_project", "admin"),
        }  # fmt: skip
        zone["endpoints"] = {
            interface: f"https://{_bracketed(address)}:{IMAGES_PORT}"
            for interface, address in (("internal", inside), ("public", public))
        }
        copies["keystone-password"] = f"{secrets}/keystone-password"
        if "keystone_ca" in variables:
            copies["keystone-ca.pem"] = self._file(variables["keystone_ca"], "keystone_ca")
            zone["login"]["ca_file"] = "/etc/zonegw/keystone-ca.pem"
        return zone

    def _holds_public(self, zone: str, hosts: list[str]) -> bool:
        """Return the default of images.hold_public. secrets.yml records it before it creates a zone's certificate."""
        return self._is_new(zone, hosts) or (self._secrets / "zones" / zone / "hold-public").exists()

    def _has_gateway_tls(self, zone: str, hosts: list[str]) -> bool:
        """Return the default of raftreg_gateway_tls: true for a new zone, and otherwise what the last run has set up.

        The machines count too, because raftreg_secrets may have been restored from an older backup.
        """
        is_configured = any("tls_cert" in self._configured(host).get("images", {}) for host in hosts)
        return self._is_new(zone, hosts) or is_configured or (self._secrets / "zones" / zone / "gateway-tls").exists()

    def _is_new(self, zone: str, hosts: list[str]) -> bool:
        has_certificate = (self._secrets / "registry/gateways" / f"{zone}-1").exists()
        return not has_certificate and not any(map(self._configured, hosts))

    def _configured(self, host: str) -> Table:
        """Return the gateway's settings that inspect.sh has printed; none if it is new, or not in this run."""
        return tomllib.loads(self._states.get(host, {}).get("gateway", ""))

    def _plan_gateway(self, host: str, name: str, zone: Table, hosts: list[str]) -> Table:
        """Return the configuration, files, packages and HAProxy variables of a gateway in the zone `name`."""
        variables = self._variables[host]
        files = [_check_name(file, f"{host}: raftreg_gateway_files") for file in variables.get("gateway_files", {})]
        for file in files:
            if not isinstance(variables["gateway_files"][file], str):
                raise Refused(f"{host}: raftreg_gateway_files.{file} must be {_TYPE_DESCRIPTIONS[str]}.")
            if file.startswith("zonegw.toml") or file in (*zone["copies"], _PROXY_CERT):
                raise Refused(f"{host}: the playbook writes {file} itself. Take it out of raftreg_gateway_files.")
        values = self._gateway_settings(host, name, zone, hosts)
        # Mistakes in these tables are for `zonegw config check`.
        stores = [store for store in values.get("stores", ()) if isinstance(store, dict)]
        imports = values["import"] if isinstance(values.get("import"), dict) else {}
        directories = [store.get("directory") for store in stores] + [imports.get("work_directory")]
        needed = {"librbd1": any(store.get("type") == "rbd" for store in stores), "qemu-utils": "convert_to" in imports}
        # Each HAProxy has the gateway on its own machine, and the next ones.
        proxied = (hosts * 2)[hosts.index(host) :][: min(len(hosts), PROXIED_MAX)]
        everywhere = "::" if ":" in self._address(host) else ""
        haproxy = {"IMAGES_BIND": f"{everywhere}:{IMAGES_PORT}", "INTERZONE_BIND": f"{everywhere}:{INTERZONE_PORT}"}
        if zone["has_gateway_tls"]:
            haproxy["IMAGES_CA"] = "/etc/haproxy/gateways.pem"
        for number, other in enumerate(proxied, 1):
            haproxy[f"IMAGES_{number}"] = self._endpoint(other, GATEWAY_IMAGES_PORT)
            haproxy[f"INTERZONE_{number}"] = self._endpoint(other, GATEWAY_INTERZONE_PORT)
        return {
            "zone": name, "host": _bracketed(self._address(host)), "toml": as_toml(values), "files": files,
            "directories": [str(Path("/etc/zonegw", path)) for path in directories if isinstance(path, str)],
            "packages": ["haproxy", *(package for package, is_needed in needed.items() if is_needed)],
            "haproxy": haproxy | {"IMAGES_PEM": "/etc/haproxy/images.pem"},
            "read_at_start": [f"/etc/zonegw/{file}" for file in (*files, "keystone-ca.pem")],
        }  # fmt: skip

    def _gateway_settings(self, host: str, name: str, zone: Table, hosts: list[str]) -> Table:
        defaults: Table = {
            "images": {"stale_reads": True, "trusted_proxies": sorted(map(self._address, hosts))},
            "registry": {"endpoints": [f"https://{self._endpoint(peer, 9591)}" for peer in self._peers]},
            "interzone": {"advertise": zone["advertise"]},
            "monitoring": {"listen": self._monitoring_listen(host, monitoring.GATEWAY_PORT)},
            "auth": {"methods": ["tokens"], "tokens_file": "tokens.json"},
        }  # fmt: skip
        fixed: Table = {
            "zone": name, "gateway": f"{name}-1", "data_dir": "/var/lib/zonegw", "tls": _TLS,
            "images": {"listen": self._endpoint(host, GATEWAY_IMAGES_PORT), "tls_cert": None},
            "interzone": {"listen": self._endpoint(host, GATEWAY_INTERZONE_PORT)},
        }  # fmt: skip
        if zone["has_gateway_tls"]:
            fixed["images"] |= _GATEWAY_TLS
        if zone["holds_public"]:
            defaults["images"]["hold_public"] = True
        defaults["images"]["proxy_cert"] = _PROXY_CERT
        if login := zone.get("login"):
            account = {"url": login["url"], "user": zone["user"], "project": "service", "ca_file": login.get("ca_file")}
            defaults["auth"]["methods"].append("keystone")
            fixed["auth"] = {"keystone": account | {"password_file": "keystone-password"}}
        if zone["is_group"]:
            fixed["group"] = {
                "name": _peer_name(host), "authority": "group-authority", "directory": "/var/lib/zonegw/group",
                "raft_listen": self._endpoint(host, 9390), "raft_peers": self._endpoints(hosts, 9390),
                "api_listen": self._endpoint(host, 9391), "api_peers": self._endpoints(hosts, 9391), "bootstrap": False,
            }  # fmt: skip
        values = self._merge_settings(host, "gateway_settings", defaults, fixed)
        # The same settings may serve zones with and without a group.
        return {key: value for key, value in values.items() if key != "group" or zone["is_group"]}

    def _merge_settings(self, host: str, variable: str, defaults: Table, fixed: Table) -> Table:
        """Merge `defaults`, the user's settings in `variable`, and `fixed` into one configuration.

        The user's settings replace defaults, and must not touch `fixed`. A value of None in `fixed` keeps its key
        unset.
        """
        values = dict(leaves(defaults))
        taken = dict(leaves(fixed))
        for key, value in leaves(self._variables[host].get(variable, {})):
            named = f"{host}: raftreg_{variable}.{'.'.join(key)}"
            if "." in key[0]:
                raise Refused(f"{named}: nest the parts of a key, as in {{log: {{format: json}}}}.")
            if any(key[: len(other)] == other[: len(key)] for other in taken):
                raise Refused(f"{named} is set by the playbook, from other variables. Take it out.")
            if value is None or any(key != other and key[: len(other)] == other[: len(key)] for other in values):
                raise Refused(f"{named} has no value, or is given twice, or as the wrong kind.")
            values[key] = value
        document: Table = {}
        for (*tables, last), value in (values | taken).items():
            table = document
            for name in tables:
                table = table.setdefault(name, {})
            table |= {} if value is None else {last: value}
        return document

    # Variables.

    def _shared_variables(self, names: Table, hosts: list[str], scope: str, *, may_lack: bool = False) -> Table:
        """Return the variables in `names`, which must be equal on all `hosts`. With `may_lack`, a host may omit one."""
        shared = {
            name: self._variables[host][name] for host in hosts for name in names if name in self._variables[host]
        }
        for name, value in shared.items():
            if other := [
                host for host in hosts if self._variables[host].get(name, value if may_lack else None) != value
            ]:
                raise Refused(
                    f"raftreg_{name} must be the same in {scope}, but differs at {other[0]}. Set it for a group."
                )
        return shared

    def _path(self, text: str) -> Path:
        return (self._directory / Path(text).expanduser()).absolute()

    def _file(self, text: str, variable: str) -> str:
        if not self._path(text).is_file():
            raise Refused(f"raftreg_{variable}: the control machine has no file {self._path(text)}.")
        return str(self._path(text))

    def _address(self, host: str) -> str:
        if not is_address(address := str(self._variables[host]["address"])):
            raise Refused(
                f"{host}: {address!r} is no IP address. Set raftreg_address to the one that the others reach."
            )
        return address

    def _endpoint(self, host: str, port: int) -> str:
        return f"{_bracketed(self._address(host))}:{port}"

    def _endpoints(self, hosts: list[str], port: int) -> dict[str, str]:
        """Return ADDRESS:PORT of each host, by its peer name."""
        return {_peer_name(host): self._endpoint(host, port) for host in sorted(hosts)}


def _to_builtin(value: Any) -> Any:
    """Convert a value to Python's own types. Ansible has other types for strings from YAML and from its vault."""
    if isinstance(value, Mapping):
        return {str(key): _to_builtin(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_builtin(item) for item in value]
    kind = next((kind for kind in (bool, int, float) if isinstance(value, kind)), None)
    return None if value is None else kind(value) if kind else "".join(str(value))


def _parse_sections(output: str) -> dict[str, str]:
    """Split the output of inspect.sh into its sections, by name."""
    _, *parts = re.split(r"(?m)^==> (.*)\n", output.replace("\r", "") + "\n")
    # A terminal may add lines after the last section, which is therefore empty.
    return {name: text.strip() for name, text in zip(parts[::2], parts[1::2], strict=True)}


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def _check_host(text: str, variable: str) -> str:
    if not (is_address(text) or re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9.-]*", text)):
        raise Refused(f"{variable} is {text!r}. Give a host name or an IP address, without https:// and port.")
    return text


def _check_name(name: str, where: str) -> str:
    if not _NAME.fullmatch(name):
        raise Refused(f"{where}: {name!r} must have up to 61 letters, digits, dots, dashes and underscores.")
    return name


def _peer_name(host: str) -> str:
    """Return a machine's name as a peer. An IP address gets dashes, because TLS does not accept it as a name."""
    return _check_name(re.sub("[.:]", "-", host) if is_address(host) else host, "the inventory")
