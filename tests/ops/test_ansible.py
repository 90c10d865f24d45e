"""ops/ansible passes ansible-lint, and the programs accept what it renders. `make soak ARGS=ansible` runs it."""

import copy
import grp
import importlib.metadata
import json
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import yaml

import raftreg.config
import zonegw.config.gateway
from chaos.checkout import ROOT
from ops.dev import keystone
from ops.dev.guide_pages import blocks_of
from ops.package import deb
from raftreg.cli import main as raftreg_main
from raftreg.client.configured import tls_directory
from raftreg.credentials import certificates
from tests.harness import private_ca
from tests.harness.ansible_runs import AWKWARD, ansible
from tests.harness.certificates import days_ago, renewal_of
from tests.harness.cli.in_process import run_main

SOURCE = ROOT / "ops" / "ansible"
SHIPPED = (SOURCE / "inventory.yml").read_text()
EXAMPLE = yaml.safe_load(SHIPPED.replace("# raftreg_restrictions", "raftreg_restrictions"))
FRESH = "==> system\ndebian12 amd64\n" + "".join(
    f"==> {name}\n" for name in ("python", "programs", "version", "running", "gateway", "group", "proxies", "end")
)
# The steps of deploy.yml on the control machine. In place of the others, each machine's files are printed.
RENDER = """
- hosts: all
  gather_facts: false
  any_errors_fatal: true
  vars_files: [vars/names.yml]
  tasks:
    - {raftreg.cloud.plan: {upgrade: false}, register: cloud, run_once: true}
    - {import_tasks: tasks/secrets.yml, delegate_to: localhost, run_once: true, vars: {ansible_become: false}}
    - when: inventory_hostname == (cloud.gateways | first)
      delegate_to: localhost
      vars: {ansible_become: false}
      no_log: true
      copy:
        dest: "{{ inventory_dir }}/rendered.json"
        content: >-
          {{ dict(cloud, haproxy=lookup('template', 'haproxy.cfg.j2')) | to_json }}
    - when: inventory_hostname in cloud.backups.timers
      delegate_to: localhost
      vars: {ansible_become: false}
      no_log: true
      template: {src: clouds.yaml.j2, dest: "{{ cloud.secrets }}/{{ inventory_hostname }}-clouds.yaml"}
"""
RENDERS = pytest.mark.needs("ansible", "dpkg-deb", "haproxy", "openssl")


class Unsafe(str):
    """Text that Ansible must not take for a template."""


class Dumper(yaml.SafeDumper):
    pass


Dumper.add_representer(Unsafe, lambda dumper, text: dumper.represent_scalar("!unsafe", text, style='"'))


def played(directory, inventory, plays=RENDER):
    """Run `plays` for an inventory of fresh machines, unless it gives them another `inspected`."""
    playbook = deb.add_collection(directory) / "playbooks" / "render.yml"
    playbook.write_text(plays)
    (directory / "package/DEBIAN").mkdir(parents=True)
    (directory / "package/DEBIAN").chmod(0o755)
    control = "Package: raftreg\nVersion: 2-1+debian12\nArchitecture: all\nMaintainer: none\nDescription: empty\n"
    (directory / "package/DEBIAN/control").write_text(control)
    subprocess.run(["dpkg-deb", "--build", directory / "package", directory], check=True, capture_output=True)
    inventory = copy.deepcopy(inventory)
    inventory.setdefault("all", {"vars": {}})["vars"].setdefault("inspected", {"stdout": FRESH})
    (directory / "inventory.yml").write_text(yaml.dump(inventory, Dumper=Dumper, sort_keys=False))
    done = ansible(directory, "ansible-playbook", "-vvv", "--diff", "-i", "inventory.yml", playbook)
    secrets = [AWKWARD[:7], *(file.read_text() for file in directory.rglob("keystone-password"))]
    assert [secret for secret in secrets if secret in done.stdout] == []
    return done


def rendered(directory, inventory):
    """The plan, and the configurations of the peers and of the gateways as the programs read them."""
    done = played(directory, inventory)
    assert done.returncode == 0, done.stdout[-3000:]
    cloud, peers, gateways = json.loads((directory / "rendered.json").read_text()), {}, {}
    for host, peer in cloud["peers"].items():
        shutil.copytree(Path(cloud["secrets"], "registry", peer["name"], "tls"), directory / "peers" / host / "tls")
        (directory / "peers" / host / "raftreg.toml").write_text(peer["toml"], encoding="utf-8")
        peers[host] = raftreg.config.load(directory / "peers" / host)
    for host, gateway in cloud["gateways"].items():
        etc = directory / "gateways" / host
        for name, source in cloud["zones"][gateway["zone"]]["copies"].items():
            (etc / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, etc / name)
        for name in ("tokens.json", "proxy-cert.pem", *gateway["files"]):
            (etc / name).write_text('{"tokens": []}')
        (etc / "zonegw.toml").write_text(gateway["toml"], encoding="utf-8")
        gateways[host] = zonegw.config.gateway.load(etc / "zonegw.toml")
    pem = shutil.copy(next(iter(cloud["zones"].values()))["tls_pem"], directory)
    shutil.copy(Path(next(iter(cloud["zones"].values()))["secrets"], "gateways-cert.pem"), directory / "gateways.pem")
    text = cloud["haproxy"].replace("/etc/haproxy/images.pem", pem)
    (directory / "haproxy.cfg").write_text(text.replace("/etc/haproxy/gateways.pem", str(directory / "gateways.pem")))
    subprocess.run(["haproxy", "-c", "-f", directory / "haproxy.cfg"], env=os.environ | {"KEEP_USER": "1"}, check=True)
    return cloud, peers, gateways


def login_on(host, cloud):
    return yaml.safe_load(Path(cloud["secrets"], f"{host}-clouds.yaml").read_bytes())["clouds"]["backup"]["auth"]


def of_guide(heading):
    blocks = [block for block in blocks_of("ansible.md") if block.language == "yaml" and heading in block.headings]
    return blocks[-1].text


def test_the_guide_shows_the_example_and_the_collection_has_the_version_of_the_package():
    assert SHIPPED.endswith(of_guide("Three commands"))
    assert yaml.safe_load((SOURCE / "galaxy.yml").read_text())["version"] == importlib.metadata.version("raftreg")


@pytest.mark.release
@pytest.mark.needs("ansible")
def test_ansible_lint_accepts_the_collection(tmp_path):
    collection = deb.add_collection(tmp_path)
    done = ansible(tmp_path, "ansible-lint", "--offline", "--strict", "--nocolor", cwd=collection)
    assert done.returncode == 0, done.stdout
    assert "'production'" in done.stdout


@RENDERS
@pytest.mark.release
def test_the_programs_accept_the_example_with_awkward_names_and_passwords(tmp_path):
    inventory = copy.deepcopy(EXAMPLE)
    inventory["all"]["vars"]["raftreg_secrets"] = "my 'secrets'"
    inventory["all"]["vars"]["raftreg_restrictions"]["no"] = "unrestricted"
    inventory["all"]["vars"]["raftreg_rules"]["gold"] = {"tag": [Unsafe(AWKWARD[2:]), "-x"], "to": "no", "exact": True}
    inventory["raftreg_peers"]["hosts"] = {
        "a.example": {"ansible_host": "fd00::1"},
        "10.0.0.2": None,
        "true": {"raftreg_address": "10.0.0.3"},
    }
    inventory["raftreg_gateways"]["hosts"] |= {
        "ams_4": {"ansible_host": "10.0.1.4", "raftreg_zone": "ams"},
        "oslo": {"ansible_host": "fd00::2", "raftreg_zone": "no", "raftreg_public_address": "images.no.example"},
    }
    shared = inventory["raftreg_gateways"]["vars"]
    shared["raftreg_gateway_files"] = {"s3-secret": Unsafe(AWKWARD)}
    certificates = {"7c0e3b52-41d6-4f0a-9c55-2d8be1a6f903": "e19a6d07-85bc-4a31-b7f2-603c9d54ae18"}
    shared["raftreg_gateway_settings"] |= {
        "import": {"inject": {"a.b c": Unsafe(AWKWARD[2:] + "\n")}},
        "group": {"copies": 3},
        "key_manager": {"url": "https://barbican.{{ raftreg_zone }}.example", "certificates": certificates},
    }
    s3 = {"name": "s3", "type": "s3", "endpoint": "https://s3.example", "bucket": "images", "access_key": "007"}
    shared["raftreg_gateway_settings"]["stores"].append(s3 | {"secret_key_file": "s3-secret"})

    cloud, peers, gateways = rendered(tmp_path, inventory)

    assert [peer.name for peer in peers.values()] == ["10-0-0-2", "a.example", "true"]
    assert all(peer.declared and peer.raft_peers["a.example"] == "[fd00::1]:9590" for peer in peers.values())
    assert [host for host, gateway in gateways.items() if gateway.group] == ["ams1", "ams2", "ams3", "ams_4"]
    assert not any(member.bootstrap for member in (*peers.values(), gateways["ams1"].group))
    assert all(gateway.hold_public is True for gateway in gateways.values())
    assert len({gateway.tls_cert.read_bytes() for gateway in gateways.values()}) == len(cloud["zones"])
    assert gateways["ams_4"].group.copies == 3
    assert (gateways["oslo"].zone, gateways["oslo"].advertise) == ("no", "https://[fd00::2]:9293")
    assert gateways["fra1"].auth.keystone.url == "https://keystone.fra.example:5000/v3"
    assert gateways["fra1"].imports.inject == {"a.b c": AWKWARD[2:] + "\n"}
    assert gateways["fra1"].key_manager.url == "https://barbican.fra.example"
    assert gateways["fra1"].key_manager.certificates == certificates
    assert gateways["fra1"].stores[1].access_key == "007"
    assert cloud["zones"]["no"]["endpoints"]["public"] == "https://images.no.example:9292"
    proxied = [cloud["gateways"]["ams_4"]["haproxy"][f"IMAGES_{number}"] for number in (1, 2, 3)]
    assert proxied == ["10.0.1.4:9392", "10.0.1.1:9392", "10.0.1.2:9392"]
    assert (deb.DEPLOY / "haproxy.cfg").read_text().strip() in cloud["haproxy"]
    assert login_on("ams1", cloud)["password"] == AWKWARD
    assert cloud["backups"]["timers"].keys() == {"ams1", "fra1", "oslo"}
    rule = raftreg_main.parser().parse_args(["rule", "set", *cloud["rules"]["gold"], "--", "gold"])
    assert (rule.tags, rule.to_zones, rule.exact) == ([AWKWARD[2:], "-x"], ["no"], True)


@RENDERS
@pytest.mark.release
def test_only_zones_that_the_playbook_has_noted_as_new_hold_the_public_images(tmp_path):
    inventory = copy.deepcopy(EXAMPLE)
    inventory["all"]["vars"]["raftreg_secrets"] = str(tmp_path / "secrets")
    hosts = inventory["raftreg_gateways"]["hosts"]

    def settings_after(run):
        done = played(tmp_path / run, inventory)
        assert done.returncode == 0, done.stdout[-3000:]
        gateways = json.loads((tmp_path / run / "rendered.json").read_text())["gateways"]
        tables = {host: tomllib.loads(gateway["toml"])["images"] for host, gateway in gateways.items()}
        return {host: table["hold_public"] for host, table in tables.items() if "hold_public" in table}

    assert settings_after("first") == dict.fromkeys(hosts, True)
    for note in tmp_path.glob("secrets/zones/*/hold-public"):
        note.unlink()
    hosts["ams4"] = {"ansible_host": "10.0.1.4", "raftreg_zone": "ams"}
    hosts["lon1"] = {"ansible_host": "10.0.3.1", "raftreg_zone": "lon"}
    inventory["all"]["vars"]["raftreg_restrictions"]["lon"] = ["shop"]
    assert settings_after("grown") == {"lon1": True}
    hosts["lon2"] = {"ansible_host": "10.0.3.2", "raftreg_zone": "lon"}
    hosts["lon1"]["raftreg_gateway_settings"] = {"images": {"hold_public": False}}
    hosts["fra1"]["raftreg_gateway_settings"] = {"images": {"hold_public": True}}
    assert settings_after("edited") == {"lon1": False, "lon2": True, "fra1": True}


@RENDERS
@pytest.mark.release
def test_a_new_zone_uses_tls_behind_haproxy_and_only_the_variable_changes_an_existing_zone(tmp_path):
    inventory = copy.deepcopy(EXAMPLE)
    inventory["all"]["vars"]["raftreg_secrets"] = str(tmp_path / "secrets")
    hosts = inventory["raftreg_gateways"]["hosts"]

    def with_tls_after(run, **of_fra1):
        hosts["fra1"] = EXAMPLE["raftreg_gateways"]["hosts"]["fra1"] | of_fra1
        done = played(tmp_path / run, inventory)
        assert done.returncode == 0, done.stdout[-3000:]
        gateways = json.loads((tmp_path / run / "rendered.json").read_text())["gateways"]
        found = {host for host, gateway in gateways.items() if "tls_cert" in tomllib.loads(gateway["toml"])["images"]}
        assert found == {host for host, gateway in gateways.items() if "IMAGES_CA" in gateway["haproxy"]}
        return found

    assert with_tls_after("first", raftreg_gateway_tls=False) == {"ams1", "ams2", "ams3"}
    (tmp_path / "secrets/zones/ams/gateway-tls").unlink()  # as after the previous release
    assert with_tls_after("upgraded", raftreg_gateway_tls=True) == {"fra1"}
    assert with_tls_after("without the variable") == {"fra1"}
    (tmp_path / "secrets/zones/fra/gateway-tls").unlink()
    assert with_tls_after("older secrets", **machine('gateway\nzone = "fra"\nimages.tls_cert = "a"')) == {"fra1"}


@RENDERS
@pytest.mark.release
def test_zones_that_have_run_need_no_entry_and_a_further_zone_does(tmp_path):
    inventory = yaml.safe_load(SHIPPED)
    variables = inventory["all"]["vars"]
    variables["raftreg_secrets"] = str(tmp_path / "secrets")
    assert "these new zones serve: ams, fra." in played(tmp_path / "new", inventory).stdout
    assert not (tmp_path / "secrets").exists()
    variables["raftreg_restrictions"] = {"fra": "unrestricted"}
    assert rendered(tmp_path / "first", inventory)[0]["may_add_zones"]
    del variables["raftreg_restrictions"]
    hosts = inventory["raftreg_gateways"]["hosts"]
    for host in hosts.values():
        host |= machine("/var/lib/zonegw/store/data.mdb")
    cloud, _, _ = rendered(tmp_path / "existing", inventory)
    assert (cloud["restrictions"], cloud["may_add_zones"]) == ([], False)
    hosts["lon1"] = {"ansible_host": "10.0.3.1", "raftreg_zone": "lon"}
    assert "these new zones serve: lon." in played(tmp_path / "further", inventory).stdout


@RENDERS
@pytest.mark.release
def test_a_run_in_year_four_updates_the_copies_and_makes_a_new_key_only_for_a_zone_that_is_lost(tmp_path):
    inventory = copy.deepcopy(EXAMPLE)
    inventory["all"]["vars"]["raftreg_secrets"] = str(tmp_path / "secrets")
    registry = tmp_path / "secrets/registry"
    peers = [f"--peer={name}=10.0.0.{host}:9590,10.0.0.{host}:9591" for host, name in enumerate("abc", 1)]
    with days_ago(1250):
        run_main(raftreg_main.main, "init", registry, "--declared", "--offline", *peers)
        run_main(raftreg_main.main, "certificate", "add", registry, "--gateway=ams-1=ams", "--gateway=fra-1=fra")
    ams, fra = (tls_directory(registry / f"gateways/{zone}-1/tls") for zone in ("ams", "fra"))
    keys = ams.key.read_bytes(), fra.key.read_bytes()
    renewed = renewal_of(ams, tls_directory(registry / "a/tls"))
    inventory["raftreg_gateways"]["hosts"]["ams2"] |= machine(f"/var/lib/zonegw/renewed-0.pem\n{renewed.decode()}")

    done = played(tmp_path / "run", inventory)
    assert done.returncode == 0, done.stdout[-3000:]
    assert (ams.cert.read_bytes(), ams.key.read_bytes()) == (renewed, keys[0])
    assert fra.key.read_bytes() != keys[1]
    assert "so the zone gets a new key" in done.stdout


@RENDERS
@pytest.mark.release
def test_the_programs_accept_the_inventory_for_kolla(tmp_path):
    (tmp_path / "passwords.yml").write_text("keystone_admin_password: of-kolla\n")
    text = of_guide("Beside Kolla-Ansible").replace("/etc/kolla", str(tmp_path))
    inventory = yaml.safe_load(text)
    inventory["raftreg_gateways"]["vars"]["raftreg_server_backups"] = {}
    cloud, peers, gateways = rendered(tmp_path, inventory)
    assert all(peer.backup.every_s for peer in peers.values())
    assert peers.keys() == gateways.keys() == {"control1", "control2", "control3"}
    assert {gateway.cors.allowed_origin for gateway in gateways.values()} == {("https://cloud.ams.example",)}
    assert (
        cloud["zones"]["ams"]["endpoints"]["internal"]
        == yaml.safe_load(blocks_of("ansible.md")[-2].text)["glance_internal_endpoint"]
    )
    assert login_on("control1", cloud)["password"] == "of-kolla"


@RENDERS
@pytest.mark.release
def test_the_guide_s_edge_is_restricted_and_its_login_goes_to_the_backup_host(tmp_path):
    inventory = copy.deepcopy(EXAMPLE)
    inventory["all"]["vars"] |= yaml.safe_load(of_guide("Restrict a zone"))["all"]["vars"]
    for name, group in yaml.safe_load(of_guide("Run server backups on another machine")).items():
        inventory.setdefault(name, {"hosts": {}})["hosts"] |= group["hosts"]
    inventory["raftreg_gateways"]["hosts"]["fra1"]["raftreg_admin_password"] = Unsafe(f"{AWKWARD} of fra")
    cloud, _, _ = rendered(tmp_path, inventory)
    assert [restriction["zone"] for restriction in cloud["restrictions"]] == ["fra"]
    assert cloud["backups"]["timers"].keys() == {"ams1", "backup1"}
    assert cloud["packages"]["backup1"]["is_outdated"]
    login = login_on("backup1", cloud)
    assert (login["auth_url"], login["password"]) == ("https://keystone.fra.example:5000/v3", f"{AWKWARD} of fra")


def with_monitoring(directory):
    """Return the example with the guide's monitoring host, whose files are below `directory` on this machine."""
    inventory = copy.deepcopy(EXAMPLE) | yaml.safe_load(of_guide("Add a monitoring host"))
    group = inventory["raftreg_monitoring_hosts"]
    group["hosts"]["prometheus1"] |= {"ansible_connection": "local", "ansible_python_interpreter": sys.executable}
    group["vars"]["raftreg_monitoring_directory"] = str(directory)
    group["vars"]["raftreg_alertmanager_group"] = grp.getgrgid(os.getgid()).gr_name
    return inventory


def monitoring_plays(repeats=1):
    """Return the plan and the last task of deploy.yml, for fra1 alone, as with --limit."""
    plan = {"raftreg.cloud.plan": {"upgrade": False}, "register": "cloud", "run_once": True}
    last = yaml.safe_load((SOURCE / "playbooks/deploy.yml").read_text())[-1]["tasks"][-1]
    return yaml.safe_dump([{"hosts": "fra1", "gather_facts": False, "tasks": [plan, *[last] * repeats]}])


@pytest.fixture
def reloads(tmp_path, monkeypatch):
    """A file that lists the reloaded units. Prometheus and Debian's Alertmanager count as running."""
    (tmp_path / "bin").mkdir()
    script = f"#!/bin/sh\ncase $1 in reload) echo $2 >>{tmp_path}/reloads;; *) [ $3 != alertmanager ];; esac\n"
    (tmp_path / "bin/systemctl").write_text(script)
    (tmp_path / "bin/systemctl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)
    return tmp_path / "reloads"


MONITORS = pytest.mark.needs("ansible", "dpkg-deb", "openssl", "prometheus", "alertmanager")


@MONITORS
@pytest.mark.release
def test_a_monitoring_host_gets_rules_targets_and_receivers_beside_its_own_files(tmp_path, reloads):
    etc = tmp_path / "etc"
    etc.mkdir()
    own = {"prometheus.yml": of_guide("Connect Prometheus and Alertmanager"), "alertmanager.yml": "of the site"}
    own["prometheus.yml"] = own["prometheus.yml"].replace("/etc/prometheus", str(etc))
    for name, text in own.items():
        (etc / name).write_text(text)
    inventory = with_monitoring(etc)
    receivers = inventory["raftreg_monitoring_hosts"]["vars"]["raftreg_alert_receivers"]
    receivers["warning"]["email_configs"][0] |= {"auth_password": Unsafe(AWKWARD), "text": Unsafe("{{ .Status }}")}
    inventory["raftreg_gateways"]["hosts"]["ams2"]["raftreg_gateway_settings"] = {"monitoring": {"listen": "[::]:80"}}

    done = played(tmp_path, inventory, plays=monitoring_plays(repeats=2))
    assert done.returncode == 0, done.stdout[-3000:]
    assert {name: (etc / name).read_text() for name in own} == own
    assert reloads.read_text().split() == ["prometheus", "prometheus-alertmanager"]
    assert (etc / "raftreg/rules.yml").read_text() == (deb.DEPLOY / "prometheus/rules.yml").read_text()
    assert yaml.safe_load((etc / "raftreg/targets.yml").read_text()) == [
        {"labels": {"job": "raftreg"}, "targets": ["10.0.0.1:9592", "10.0.0.2:9592", "10.0.0.3:9592"]},
        {"labels": {"job": "zonegw", "zone": "ams"}, "targets": ["10.0.1.1:9294", "10.0.1.2:80", "10.0.1.3:9294"]},
        {"labels": {"job": "zonegw", "zone": "fra"}, "targets": ["10.0.2.1:9294"]},
    ]
    subprocess.run(["promtool", "check", "config", etc / "prometheus.yml"], check=True, capture_output=True)
    written = etc / "raftreg/alertmanager.yml"
    shipped = yaml.safe_load((deb.DEPLOY / "alertmanager/alertmanager.yml").read_text())
    for receiver in shipped["receivers"]:
        receiver |= receivers[receiver["name"].removeprefix("raftreg-")]
    assert yaml.safe_load(written.read_text()) == shipped
    assert written.stat().st_mode & 0o777 == 0o640


@MONITORS
@pytest.mark.release
def test_receivers_that_alertmanager_rejects_replace_no_file(tmp_path, reloads):
    written = tmp_path / "etc/raftreg/alertmanager.yml"
    written.parent.mkdir(parents=True)
    written.write_text("of the last run")
    inventory = with_monitoring(tmp_path / "etc")
    receivers = inventory["raftreg_monitoring_hosts"]["vars"]["raftreg_alert_receivers"]
    receivers["warning"]["email_configs"][0] |= {"auth_password": Unsafe(AWKWARD), "smart_host": "mail:25"}
    done = played(tmp_path, inventory, plays=monitoring_plays())
    assert (done.returncode, "field smart_host not found" in done.stdout) == (2, True), done.stdout[-3000:]
    assert (written.read_text(), reloads.exists()) == ("of the last run", False)


@RENDERS
@pytest.mark.release
def test_with_a_monitoring_host_the_programs_listen_at_its_targets(tmp_path):
    cloud, peers, gateways = rendered(tmp_path, with_monitoring(tmp_path / "etc"))
    addresses = [peer.monitoring_listen for peer in peers.values()]
    addresses += [tomllib.loads(cloud["gateways"][host]["toml"])["monitoring"]["listen"] for host in gateways]
    assert addresses == [target for group in cloud["monitoring"]["targets"] for target in group["targets"]]


@pytest.mark.needs("ansible")
@pytest.mark.release
@pytest.mark.parametrize("playbook", ["deploy", "upgrade"])
def test_an_inventory_that_ansible_cannot_read_is_no_success(tmp_path, playbook):
    deb.add_collection(tmp_path)
    (tmp_path / "inventory.yml").write_text((SOURCE / "inventory.yml").read_text().replace("    b:", "\tb:"))
    done = ansible(tmp_path, "ansible-playbook", "-i", "inventory.yml", f"raftreg.cloud.{playbook}")
    assert (done.returncode, "has no machines" in done.stdout) == (2, True), done.stdout


@pytest.mark.needs("ansible")
@pytest.mark.release
@pytest.mark.parametrize(("level", "is_refused"), [(7, True), (8, False), (None, False)])
def test_an_upgrade_stops_at_a_low_feature_level_before_it_changes_a_machine(tmp_path, level, is_refused):
    """A machine without a peer reports no level."""
    checks = yaml.safe_load((SOURCE / "playbooks/upgrade.yml").read_text())[2]
    health, requirement = checks["tasks"][:2]
    assert (health["raftreg.cloud.service"]["state"], checks["any_errors_fatal"]) == ("healthy", True)
    play = {"hosts": "localhost", "gather_facts": False, "vars": {"health": {"level": level}}, "tasks": [requirement]}
    (tmp_path / "play.yml").write_text(yaml.safe_dump([play]))
    done = ansible(tmp_path, "ansible-playbook", "play.yml")
    assert (done.returncode != 0, "`raftreg level raise`" in done.stdout) == (is_refused, is_refused), done.stdout


@pytest.mark.needs("ansible", "openstack")
@pytest.mark.release
def test_the_endpoint_of_a_glance_is_left_alone_and_a_refused_password_is_not_shown(tmp_path):
    deb.add_collection(tmp_path)

    def registered(url, region, password=keystone.PASSWORD):
        login = {"url": server.auth_url, "region": region, "user": keystone.USER, "project": keystone.PROJECT}
        given = {"login": login, "admin_password": Unsafe(password), "endpoints": {"public": url}}
        play = {"hosts": "localhost", "gather_facts": False, "tasks": [{"raftreg.cloud.keystone": given}]}
        (tmp_path / "play.yml").write_text(yaml.dump([play], Dumper=Dumper))
        return ansible(tmp_path, "ansible-playbook", "-vvv", "play.yml").stdout

    with keystone.keystone(tmp_path) as server:
        server.offer("image", "glance", public="http://glance:9292", internal="http://glance:9292", region="old")
        assert "endpoint http://glance:9292 already" in registered("https://first:9292", "old")
        assert "changed=1" in registered("https://first:9292", "new one")
        assert "changed=1" in registered("https://second:9292", "new one")
        refused = registered("https://third:9292", "new one", AWKWARD)
        rows = [row for row in server.ask("GET", "endpoints?interface=public")["endpoints"] if ":9292" in row["url"]]
    assert {row["region"]: row["url"] for row in rows} == {
        "old": "http://glance:9292",
        "new one": "https://second:9292",
    }
    assert ("refuses the login" in refused, AWKWARD[:7] in refused) == (True, False)


def refusal(directory, of_fra1):
    inventory = copy.deepcopy(EXAMPLE)
    fra1 = inventory["raftreg_gateways"]["hosts"]["fra1"]
    fra1 |= {"raftreg_restrictions": inventory["all"]["vars"].pop("raftreg_restrictions")} | of_fra1
    before = set(directory.glob("raftreg-secrets/**/*"))
    done = played(directory, inventory)
    assert done.returncode == 2, done.stdout[-3000:]
    assert "Nothing was changed" in done.stdout
    assert set(directory.glob("raftreg-secrets/**/*")) == before
    return done.stdout


def machine(*sections):
    return {"inspected": {"stdout": FRESH + "".join(f"==> {section}\n" for section in sections)}}


@RENDERS
@pytest.mark.parametrize("has_keys", [False, pytest.param(True, marks=pytest.mark.release)])
def test_a_machine_of_an_unknown_authority_stops_the_run(tmp_path, has_keys):
    for directory in (tmp_path / "other", *[tmp_path / "raftreg-secrets/registry"] * has_keys):
        directory.mkdir(parents=True)
        certificates.save_authority(certificates.create_authority("one name"), directory)
    output = refusal(tmp_path, machine(f"/etc/zonegw/tls/ca.pem\n{(tmp_path / 'other/ca.pem').read_text()}"))
    assert ("belongs to another cloud" if has_keys else "from its backup") in output


@RENDERS
@pytest.mark.release
@pytest.mark.parametrize(
    ("of_fra1", "message"),
    [
        ({"raftreg_zome": "fra"}, "Did you mean raftreg_zone?"),
        ({"raftreg_zone": False}, "must be a string; put it in quotes"),
        ({"raftreg_zone": "AMS"}, "differ only in their capitals"),
        ({"raftreg_zone": "../fra"}, "letters, digits"),
        ({"raftreg_zone": "ams", "raftreg_region": "other"}, "must be the same in the zone ams"),
        ({"raftreg_admin_password": AWKWARD}, "write !unsafe"),
        ({"raftreg_admin_password": ""}, "is empty"),
        ({"ansible_host": "fra1.example"}, "is no IP address"),
        ({"ansible_host": "10.0.1.1"}, "have the same address"),
        ({"raftreg_zone_address": "https://images:9292"}, "without https:// and port"),
        ({"raftreg_restrictions": {"far": ["a"]}}, "the inventory's zones are: ams, fra"),
        ({"raftreg_tls_pem": "none.pem"}, "has no file"),
        ({"raftreg_gateway_settings": {"images": {"listen": "0.0.0.0:1"}}}, "is set by the playbook"),
        ({"raftreg_gateway_settings": {"cache": None}}, "has no value"),
        ({"raftreg_server_backups": {"tag": False}}, "in quotes"),
        ({"raftreg_server_backups": {"kep": 7}}, "has no option --kep"),
        ({"raftreg_server_backups": {"keep": 0}}, "is not a number from 1"),
        ({"raftreg_gateway_settings": {"log.format": "json"}}, "nest the parts"),
        ({"raftreg_tls_pem": "inventory.yml"}, "has no key"),
        (machine("version\n1"), "Run raftreg.cloud.upgrade first"),
        (machine("version\n0.5.0-1+debian12"), "First upgrade the cloud to 0.6.0"),
        (machine("/etc/zonegw/zonegw.toml"), "was written by hand"),
        (machine('gateway\nzone = "ams"'), "is a gateway of the zone ams"),
        (machine("proxies\nfrontend keystone"), "serves something else"),
    ],
)
def test_a_mistake_is_named_before_anything_is_changed(tmp_path, of_fra1, message):
    assert message in refusal(tmp_path, of_fra1)


@RENDERS
@pytest.mark.release
@pytest.mark.parametrize(
    ("file", "message"),
    [("machines", "The zone fra is at 10.0.2.2, and the inventory"), ("images-1.pem", "lacks images-ca.pem")],
)
def test_what_an_earlier_run_has_made_is_not_replaced(tmp_path, file, message):
    (zone := tmp_path / "raftreg-secrets/zones/fra").mkdir(parents=True)
    (zone / file).write_text("10.0.2.2\n")
    assert message in refusal(tmp_path, {})


@RENDERS
@pytest.mark.release
def test_a_certificate_must_have_the_addresses_of_its_zone(tmp_path):
    private_ca.certified(tmp_path)
    (tmp_path / "fra.pem").write_text((tmp_path / "server.pem").read_text() + (tmp_path / "server.key").read_text())
    given = {"raftreg_zone_address": "127.0.0.1", "raftreg_public_address": "fra.example"}
    assert "a certificate for fra.example" in refusal(tmp_path, given | {"raftreg_tls_pem": "fra.pem"})
