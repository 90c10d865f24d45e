"""The action `plan`: checks the inventory against the machines and the keys, and returns what each machine is to have.

It changes nothing, and returns no secret. A machine takes part in the run if it has the result of inspect.sh in its
variable `inspected`; with --limit, the others have none.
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

from ..plugin_utils import backups, clusters, keys, packages, registry, restrictions
from ..plugin_utils.errors import Refused
from ..plugin_utils.keys import is_address
from ..plugin_utils.rendering import as_options, as_toml, leaves

Table = dict[str, Any]

PEERS = "raftreg_peers"
GATEWAYS = "raftreg_gateways"
BACKUP_HOSTS = "raftreg_backup_hosts"
# The variables without `raftreg_`, with their types: of the whole cloud, of a zone, and of a machine.
OF_CLOUD: Table = {
    "package": str, "secrets": str, "rules": dict, "wait_s": int, "restore": str, "bootstrap_registry": bool,
    "bootstrap_zones": str, "retire": str, "new_home": str, "accept_loss": bool, "restrictions": dict,
    "force_restrictions": bool,
}  # fmt: skip
OF_ZONE: Table = dict.fromkeys((
    "zone_address", "public_address", "tls_pem", "tls_ca", "keystone_url", "keystone_ca", "region", "admin_user",
    "admin_password", "admin_project", "backup_host",
), str) | {"server_backups": dict}  # fmt: skip
OF_MACHINE: Table = {
    "address": str, "zone": str, "peer_settings": dict, "gateway_settings": dict, "gateway_files": dict, "wheel": bool,
}  # fmt: skip
VARIABLES = OF_CLOUD | OF_ZONE | OF_MACHINE
# Enough for an election and a restart on a busy machine, but not to fill a large disk again.
WAIT_S = 300
# HAProxy has the ports that clients and other zones know. The gateway listens behind it.
IMAGES = 9292
INTERZONE = 9293
OWN_IMAGES = 9392
OWN_INTERZONE = 9393
# The shipped haproxy.cfg has so many servers.
PROXIED_MAX = 3
_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,59}[A-Za-z0-9])?")
_TLS = {"ca": "tls/ca.pem", "cert": "tls/cert.pem", "key": "tls/key.pem"}
_KINDS = {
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
            if lacking := {PEERS, GATEWAYS} - set(task_vars["groups"]):
                raise Refused(f"The inventory has no group {min(lacking)}. Add it, even if it is empty.")
            groups = {group: list(task_vars["groups"].get(group, ())) for group in (PEERS, GATEWAYS, BACKUP_HOSTS)}
            hosts = {host: task_vars["hostvars"][host] for members in groups.values() for host in members}
            is_upgrade, retires = (self._task.args.get(name) in (True, "True") for name in ("upgrade", "retire"))
            needed = ("package", "wait_s", "wheel") if is_upgrade else (*OF_CLOUD, "zone") if retires else VARIABLES
            given = {host: self._variables(host, found, needed) for host, found in hosts.items()}
            seen = {
                host: _sections(found["inspected"]["stdout"]) for host, found in hosts.items() if "inspected" in found
            }
            plan = _Plan(groups, given, seen, Path(task_vars["inventory_dir"] or "."))
            if retires:
                return plan.of_retirement(task_vars["ansible_play_hosts_all"])
            return plan.of_package() if is_upgrade else plan.of_cloud(self._task.check_mode)
        except (Refused, OSError) as error:
            return {"failed": True, "msg": f"{error} Nothing was changed."}

    def _variables(self, host: str, found: Mapping[str, Any], needed: Container[str]) -> Table:
        """The `needed` variables of this collection, without their prefix. An upgrade needs no password."""
        given = {"address": str(found.get("ansible_host", host))}
        for full in [name for name in found if name.startswith("raftreg_")]:
            if (name := full.removeprefix("raftreg_")) not in VARIABLES:
                near = difflib.get_close_matches(name, VARIABLES, 1, 0)[0]
                raise Refused(f"{host}: there is no variable {full}. Did you mean raftreg_{near}?")
            if name not in needed:
                continue
            try:
                # Before ansible-core 2.19, hostvars leaves an expression with an undefined variable as it is.
                value = _plain(self._templar.template(found[full]))
            except AnsibleError:  # Its message has the value.
                raise Refused(
                    f"{host}: {full} has an expression that can't be evaluated, as with an undefined variable or a "
                    "missing file. If its braces are text, write !unsafe before the value."
                ) from None
            if VARIABLES[name] is int and str(value).isdecimal():
                value = int(value)
            if VARIABLES[name] is bool:  # -e gives strings
                value = {"true": True, "yes": True, "false": False, "no": False}.get(str(value).lower(), value)
            if value == "":
                raise Refused(f"{host}: {full} is empty. If it is read from the environment, set the variable there.")
            if value is not None and type(value) is not VARIABLES[name]:
                raise Refused(f"{host}: {full} must be {_KINDS[VARIABLES[name]]}.")
            given |= {} if value is None else {name: value}
        return given


class _Plan:
    """`given` has the variables of all machines, and `seen` the state of those that take part."""

    def __init__(self, groups: dict[str, list[str]], given: Table, seen: Table, directory: Path) -> None:
        self._peers, self._gateways = sorted(groups[PEERS]), groups[GATEWAYS]
        self._given, self._seen, self._directory = given, seen, directory
        self._cloud = self._shared(OF_CLOUD, list(given), "the whole cloud", may_lack=True)
        self._secrets = self._path(self._cloud.get("secrets", "raftreg-secrets"))

    def of_package(self) -> Table:
        found = packages.find(self._path(self._cloud.get("package", ".")))
        return {
            "packages": {
                host: packages.choose(host, state, found, self._given[host].get("wheel", False))
                for host, state in self._seen.items()
            },
            "release": packages.release_of(found[0].version),
            "wait_s": self._cloud.get("wait_s", WAIT_S),
        }

    def of_retirement(self, in_run: list[str]) -> Table:
        zone, new_home = (self._cloud.get(name, "") for name in ("retire", "new_home"))
        accepts_loss = self._cloud.get("accept_loss", False)
        hosts = [host for host in self._gateways if self._given[host].get("zone") == zone]
        if absent := set(hosts) - set(in_run):
            raise Refused(f"{min(absent)} is left out. Run without --limit; if that machine is lost, delete its line.")
        row = registry.check_retirement(self._secrets, zone, new_home, accepts_loss)
        if row["live"] and not hosts:
            raise Refused(f"The zone {zone} is running. List its gateways again, so that this playbook can stop them.")
        return {
            "warnings": [] if hosts else [f"The report lacks what {zone} wrote after it last reached the registry."],
            "zone": zone,
            "new_home": new_home,
            "retiring": hosts,
            "must_drain": not accepts_loss and "retired" not in row,
            "secrets": str(self._secrets),
            "wait_s": self._cloud.get("wait_s", WAIT_S),
        }

    def of_cloud(self, is_dry_run: bool) -> Table:
        if "retire" in self._cloud:
            raise Refused("raftreg_retire is for the playbook raftreg.cloud.retire.")
        if len(self._peers) % 2 == 0:
            raise Refused(f"The group {PEERS} has {len(self._peers)} machines. Give it three or five.")
        for group in (self._peers, self._gateways):
            if len({self._address(host) for host in group}) != len(group):
                raise Refused(f"Two of {', '.join(group)} have the same address. List each machine under one name.")
        by_zone: dict[str, list[str]] = {}
        for host in self._gateways:
            if "zone" not in self._given[host]:
                raise Refused(f"{host} is in {GATEWAYS}, and needs the variable raftreg_zone.")
            by_zone.setdefault(_checked(self._given[host]["zone"], f"{host}: raftreg_zone"), []).append(host)
        if alike := [zone for zone in by_zone if [other.lower() for other in by_zone].count(zone.lower()) > 1]:
            raise Refused(f"The zones {' and '.join(alike)} differ only in their capitals. Spell each zone in one way.")
        keys.check_authority(self._secrets / "registry", r".*/tls/ca\.pem", list(self._given), self._seen)
        package, (steps, members) = self.of_package(), self._clusters(by_zone)
        for host, chosen in package["packages"].items():
            self._check_machine(host, members)
            packages.check_same_release(host, self._seen[host]["version"], chosen)
        # Earlier releases refuse the keys `bootstrap` and `images.hold_public`.
        is_recent = not re.match(r"0\.[0-3]\.", package["release"])
        guard = {"bootstrap": False} if is_recent else {}
        zones = {
            zone: self._zone(zone, hosts)
            | {"holds_public": is_recent and self._holds_public(zone, hosts), "guard": guard}
            for zone, hosts in by_zone.items()
            if self._seen.keys() & set(hosts)
        }
        peers = {host: self._peer(host, steps, guard) for host in self._peers if host in self._seen}
        rules = self._cloud.get("rules", {})
        project_lists = restrictions.plan(self._cloud.get("restrictions", {}), by_zone)
        backup_steps, warnings = backups.plan(by_zone, self._given, self._seen)
        if is_dry_run:
            clusters.check_dry_run(steps, [host for host, state in self._seen.items() if not state["version"]])
        return package | steps | {
            "secrets": str(self._secrets),
            "warnings": steps["warnings"] + warnings,
            "backups": backup_steps,
            "restrictions": project_lists,
            "forces_restrictions": self._cloud.get("force_restrictions", False),
            "has_permits": is_recent,
            "changes_peers": steps["changes_peers"] or any(peer["is_adopted"] for peer in peers.values()),
            "peer_options": [f"--peer={_name(h)}={self._at(h, 9590)},{self._at(h, 9591)}" for h in self._peers],
            "gateway_options": [f"--gateway={zone}-1={zone}" for zone in zones],
            "rules": {name: as_options(rules[name], f"raftreg_rules.{name}", "raftreg rule set") for name in rules},
            "peers": peers,
            "zones": zones,
            "gateways": {
                host: self._gateway(host, name, zone, by_zone[name])
                for name, zone in zones.items() for host in by_zone[name] if host in self._seen
            },
        }  # fmt: skip

    def _clusters(self, by_zone: dict[str, list[str]]) -> tuple[Table, dict[str, str]]:
        """The steps that bootstrap clusters and change the peers, and the members of the running registry."""
        recorded, listed = clusters.recorded_peers(self._secrets), self._listed(self._peers, 9590)
        running = registry.Registry()
        if clusters.has_started(self._secrets) and recorded:
            running = registry.ask(self._secrets, [*recorded.values(), *listed.values()])
        peers = [self._machine(host, self._at(host, 9590)) for host in self._peers]
        zones = {zone: [*map(self._machine, hosts)] for zone, hosts in by_zone.items()}
        backup = {"restore": self._file(self._cloud["restore"], "restore")} if "restore" in self._cloud else {}
        steps = clusters.plan(self._secrets, peers, zones, running, self._cloud | backup)
        # Only after such a plan are the listed peers known to be all of the voters.
        is_exact = running.members or steps["voters"]["begins"]
        units = {host: re.findall(r"wants/raftreg@(.*)\.service", "\n".join(self._seen[host])) for host in self._seen}
        return steps | {
            "is_new": not recorded,
            "changes_peers": bool(recorded)
            and any((recorded != listed, *map(steps["voters"].get, ("joining", "leaving")))),
            "former_peers": sorted(recorded.keys() - listed.keys()),
            "removed_peers": {
                host: [name for name in names if is_exact and name not in listed] for host, names in units.items()
            },
        }, running.members

    def _machine(self, host: str, address: str = "") -> clusters.Machine:
        return clusters.Machine(host, _name(host), address or self._address(host), self._seen.get(host, {}))

    # What must hold before anything is changed.

    def _check_machine(self, host: str, voters: Mapping[str, str]) -> None:
        state = self._seen[host]
        needed = {"tar", "haproxy", "openssl"} if host in self._gateways else {"tar"}
        if " " not in state["system"] and (missing := sorted(needed - set(state["programs"].split()))):
            raise Refused(f"{host}: install {' and '.join(missing)}. The playbook can do that only with apt.")
        # `raftreg join` has written the file of a new voter.
        is_stranger = host in self._peers and _name(host) not in voters
        files = [f"/var/lib/raftreg/{_name(host)}/raftreg.toml"] if is_stranger else []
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
        before = tomllib.loads(state["gateway"])
        if before.get("zone", self._given[host]["zone"]) != self._given[host]["zone"]:
            raise Refused(f"{host} is a gateway of the zone {before['zone']}. Correct its raftreg_zone, or wipe it.")
        if before.get("group", {}).get("name", _name(host)) != _name(host):
            raise Refused(f"{host} is called {before['group']['name']} in its group. Use that name in the inventory.")

    # What the machines are to have.

    def _peer(self, host: str, steps: Table, guard: Table) -> Table:
        name, voters = _name(host), steps["voters"]
        has_data, has_file, is_managed = (
            f"/var/lib/raftreg/{name}/{file}" in self._seen[host]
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
            "raft": {"listen": self._at(host, 9590), "peers": self._listed(self._peers, 9590)},
            "api": {
                "listen": self._at(host, 9591),
                "peers": {peer: f"https://{at}" for peer, at in self._listed(self._peers, 9591).items()},
            },
        }  # fmt: skip
        defaults: Table = {"monitoring": {"listen": "127.0.0.1:9592"}}
        if steps["is_new"] or (self._secrets / "schedule-backups").exists():
            defaults["backup"] = _BACKUPS
        return {
            "name": name,
            "raft": self._at(host, 9590),
            "api": self._at(host, 9591),
            "toml": as_toml(self._settings(host, "peer_settings", defaults, fixed | guard)),
            "record": as_toml(fixed),
            "has_data": has_data,
            "is_adopted": is_adopted,
        }

    def _zone(self, name: str, hosts: list[str]) -> Table:
        given, secrets = self._shared(OF_ZONE, hosts, f"the zone {name}"), self._secrets / "zones" / name
        inside = _host(given.get("zone_address", self._address(hosts[0])), "raftreg_zone_address")
        public = _host(given.get("public_address", inside), "raftreg_public_address")
        issued = self._secrets / "registry"
        copies = {f"tls/{file}": f"{issued}/gateways/{name}-1/tls/{file}" for file in ("cert.pem", "key.pem")}
        copies["tls/ca.pem"] = f"{issued}/ca.pem"
        zone: Table = {
            "first": next(host for host in hosts if host in self._seen), "secrets": str(secrets), "copies": copies,
            "is_group": clusters.is_group(self._secrets, name, [*map(self._machine, hosts)]),
            "host": _bracketed(inside), "advertise": f"https://{_bracketed(inside)}:{INTERZONE}",
            "machines": sorted(map(self._address, hosts)),
        }  # fmt: skip
        if zone["is_group"]:
            keys.check_authority(secrets / "group", r".*/group-authority/ca\.pem", hosts, self._seen)
            copies |= {f"group-authority/{file}": f"{secrets}/group/{file}" for file in ("ca.pem", "ca.key")}
        zone["trusted"] = [file for file in _TRUSTED if Path(file).exists()][:1]
        zone["trusted"] += [self._file(given[key], key) for key in ("tls_ca", "keystone_ca") if key in given]
        if "tls_pem" in given:
            zone["tls_pem"] = self._file(given["tls_pem"], "tls_pem")
            keys.check_certificate(zone["tls_pem"], [inside, public])
        else:
            keys.check_images_authority(self._secrets)
            names = sorted({inside, public, *map(self._address, hosts)})
            zone["tls_names"] = ",".join(f"{'IP' if is_address(one) else 'DNS'}:{one}" for one in names)
            # Other names need another certificate.
            zone["tls_pem"] = f"{secrets}/images-{hashlib.sha256(zone['tls_names'].encode()).hexdigest()[:8]}.pem"
            zone["trusted"].append(str(self._secrets / "images-ca.pem"))
        if "keystone_url" not in given:
            if "server_backups" in given:
                raise Refused(f"{hosts[0]}: raftreg_server_backups needs raftreg_keystone_url.")
            return zone
        url = urlsplit(given["keystone_url"])
        if url.scheme not in ("http", "https") or "@" in url.netloc:
            raise Refused(f"{hosts[0]}: raftreg_keystone_url must be like https://HOST:5000/v3.")
        if "admin_password" not in given:
            raise Refused(f"{hosts[0]}: set raftreg_admin_password to the password of Keystone's administrator.")
        zone["user"] = f"zonegw-{name}"
        zone["login"] = {
            "url": given["keystone_url"].rstrip("/").removesuffix("/v3") + "/v3", "region": given.get("region", name),
            "user": given.get("admin_user", "admin"), "project": given.get("admin_project", "admin"),
        }  # fmt: skip
        zone["endpoints"] = {
            interface: f"https://{_bracketed(at)}:{IMAGES}"
            for interface, at in (("internal", inside), ("public", public))
        }
        copies["keystone-password"] = f"{secrets}/keystone-password"
        if "keystone_ca" in given:
            copies["keystone-ca.pem"] = self._file(given["keystone_ca"], "keystone_ca")
            zone["login"]["ca_file"] = "/etc/zonegw/keystone-ca.pem"
        return zone

    def _holds_public(self, zone: str, hosts: list[str]) -> bool:
        """The default of images.hold_public. secrets.yml records it for a new zone, before it makes the certificate."""
        has_certificate = (self._secrets / "registry/gateways" / f"{zone}-1").exists()
        is_new = not has_certificate and not any(self._seen[host]["gateway"] for host in hosts if host in self._seen)
        return is_new or (self._secrets / "zones" / zone / "hold-public").exists()

    def _gateway(self, host: str, name: str, zone: Table, hosts: list[str]) -> Table:
        given = self._given[host]
        files = [_checked(file, f"{host}: raftreg_gateway_files") for file in given.get("gateway_files", {})]
        for file in files:
            if not isinstance(given["gateway_files"][file], str):
                raise Refused(f"{host}: raftreg_gateway_files.{file} must be {_KINDS[str]}.")
            if file.startswith("zonegw.toml") or file in zone["copies"]:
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
        haproxy = {"IMAGES_BIND": f"{everywhere}:{IMAGES}", "INTERZONE_BIND": f"{everywhere}:{INTERZONE}"}
        for number, other in enumerate(proxied, 1):
            haproxy[f"IMAGES_{number}"] = self._at(other, OWN_IMAGES)
            haproxy[f"INTERZONE_{number}"] = self._at(other, OWN_INTERZONE)
        return {
            "zone": name, "host": _bracketed(self._address(host)), "toml": as_toml(values), "files": files,
            "directories": [str(Path("/etc/zonegw", one)) for one in directories if isinstance(one, str)],
            "packages": ["haproxy", *(package for package, is_needed in needed.items() if is_needed)],
            "haproxy": haproxy | {"IMAGES_PEM": "/etc/haproxy/images.pem"},
            "read_at_start": [f"/etc/zonegw/{file}" for file in (*files, "keystone-ca.pem")],
        }  # fmt: skip

    def _gateway_settings(self, host: str, name: str, zone: Table, hosts: list[str]) -> Table:
        defaults: Table = {
            "images": {"stale_reads": True, "trusted_proxies": sorted(map(self._address, hosts))},
            "registry": {"endpoints": [f"https://{self._at(peer, 9591)}" for peer in self._peers]},
            "interzone": {"advertise": zone["advertise"]}, "monitoring": {"listen": "127.0.0.1:9294"},
            "auth": {"methods": ["tokens"], "tokens_file": "tokens.json"},
        }  # fmt: skip
        fixed: Table = {
            "zone": name, "gateway": f"{name}-1", "data_dir": "/var/lib/zonegw", "tls": _TLS,
            "images": {"listen": self._at(host, OWN_IMAGES), "tls_cert": None},
            "interzone": {"listen": self._at(host, OWN_INTERZONE)},
        }  # fmt: skip
        if zone["holds_public"]:
            defaults["images"]["hold_public"] = True
        if login := zone.get("login"):
            account = {"url": login["url"], "user": zone["user"], "project": "service", "ca_file": login.get("ca_file")}
            defaults["auth"]["methods"].append("keystone")
            fixed["auth"] = {"keystone": account | {"password_file": "keystone-password"}}
        if zone["is_group"]:
            fixed["group"] = {
                "name": _name(host), "authority": "group-authority", "directory": "/var/lib/zonegw/group",
                "raft_listen": self._at(host, 9390), "raft_peers": self._listed(hosts, 9390),
                "api_listen": self._at(host, 9391), "api_peers": self._listed(hosts, 9391), **zone["guard"],
            }  # fmt: skip
        values = self._settings(host, "gateway_settings", defaults, fixed)
        # The same settings may serve zones with and without a group.
        return {key: value for key, value in values.items() if key != "group" or zone["is_group"]}

    def _settings(self, host: str, variable: str, defaults: Table, fixed: Table) -> Table:
        """The user's settings replace `defaults`, and must not touch `fixed`, in which None keeps a key unset."""
        values, taken = dict(leaves(defaults)), dict(leaves(fixed))
        for key, value in leaves(self._given[host].get(variable, {})):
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

    def _shared(self, names: Table, hosts: list[str], whole: str, *, may_lack: bool = False) -> Table:
        """The variables that these machines have in common. With `may_lack`, it suffices if some have one."""
        shared = {name: self._given[host][name] for host in hosts for name in names if name in self._given[host]}
        for name, value in shared.items():
            if other := [host for host in hosts if self._given[host].get(name, value if may_lack else None) != value]:
                raise Refused(
                    f"raftreg_{name} must be the same in {whole}, but differs at {other[0]}. Set it for a group."
                )
        return shared

    def _path(self, text: str) -> Path:
        return (self._directory / Path(text).expanduser()).absolute()

    def _file(self, text: str, variable: str) -> str:
        if not self._path(text).is_file():
            raise Refused(f"raftreg_{variable}: the control machine has no file {self._path(text)}.")
        return str(self._path(text))

    def _address(self, host: str) -> str:
        if not is_address(address := str(self._given[host]["address"])):
            raise Refused(
                f"{host}: {address!r} is no IP address. Set raftreg_address to the one that the others reach."
            )
        return address

    def _at(self, host: str, port: int) -> str:
        return f"{_bracketed(self._address(host))}:{port}"

    def _listed(self, hosts: list[str], port: int) -> dict[str, str]:
        return {_name(host): self._at(host, port) for host in sorted(hosts)}


def _plain(value: Any) -> Any:
    """The value in Python's own types. Ansible has others for strings from YAML and from its vault."""
    if isinstance(value, Mapping):
        return {str(key): _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    kind = next((kind for kind in (bool, int, float) if isinstance(value, kind)), None)
    return None if value is None else kind(value) if kind else "".join(str(value))


def _sections(output: str) -> dict[str, str]:
    _, *parts = re.split(r"(?m)^==> (.*)\n", output.replace("\r", "") + "\n")
    # A terminal may add lines after the last section, which is therefore empty.
    return {name: text.strip() for name, text in zip(parts[::2], parts[1::2], strict=True)}


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def _host(text: str, variable: str) -> str:
    if not (is_address(text) or re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9.-]*", text)):
        raise Refused(f"{variable} is {text!r}. Give a host name or an IP address, without https:// and port.")
    return text


def _checked(name: str, where: str) -> str:
    if not _NAME.fullmatch(name):
        raise Refused(f"{where}: {name!r} must have up to 61 letters, digits, dots, dashes and underscores.")
    return name


def _name(host: str) -> str:
    """A machine's name as a peer. TLS would not take an address for a name."""
    return _checked(re.sub("[.:]", "-", host) if is_address(host) else host, "the inventory")
