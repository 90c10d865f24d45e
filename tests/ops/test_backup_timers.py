"""A new timer backs up volumes, and an existing one keeps its behaviour: in the package, with Ansible and with Helm."""

import json
import os
import secrets
import subprocess
from contextlib import ExitStack

import pytest
import yaml

from chaos.checkout import ROOT
from chaos.cluster.ports import HOST, Reservation
from chaos.cluster.processes import Process
from ops.dev.guide_pages import chart_example
from tests.harness.ansible_runs import ansible
from tests.harness.helm import CHART, helm

OPTIONS, LOGIN = "etc/default/zonegw-server-backup", "etc/raftreg/clouds.yaml"


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.parametrize(
    ("files", "expected"), [({}, 'OPTIONS="--volumes"\n'), ({LOGIN: ""}, None), ({OPTIONS: "OPTIONS="}, "OPTIONS=")]
)
def test_the_package_switches_volumes_on_unless_the_timer_is_set_up(tmp_path, files, expected):
    write(tmp_path, files)
    (step,) = (part for part in (ROOT / "ops/package/debian/postinst").read_text().split("\n\n") if OPTIONS in part)
    subprocess.run(["sh", "-ec", step.replace("/etc/", "etc/")], cwd=tmp_path, check=True)
    assert ((tmp_path / OPTIONS).read_text() if (tmp_path / OPTIONS).exists() else None) == expected


@pytest.mark.release
@pytest.mark.needs("ansible")
def test_a_repeated_playbook_keeps_the_machine_s_choice_unless_the_inventory_has_one(tmp_path):
    machines = {
        "new": ("--volumes", {}, "--volumes --keep=7"),
        "old": ("--keep=3", {}, "--keep=7"),
        "enabled": ("--keep=3", {"volumes": True}, "--volumes --keep=7"),
        "disabled": ("--volumes", {"volumes": False}, "--keep=7"),
    }
    text = (ROOT / "ops/ansible/playbooks/tasks/backups.yml").read_text()
    tasks = [task for task in yaml.safe_load(text)[0]["block"] if OPTIONS in str(task)]
    play = json.dumps([{"hosts": "all", "connection": "local", "gather_facts": False, "tasks": tasks * 2}])
    hosts = {name: {"timer": {"options": '"--keep=7"'} | given} for name, (_, given, _) in machines.items()}
    write(tmp_path, {name: f'OPTIONS="{before}"\n' for name, (before, _, _) in machines.items()})
    write(tmp_path, {"play.yml": play.replace(f"/{OPTIONS}", f"{tmp_path}/{{{{ inventory_hostname }}}}")})
    write(tmp_path, {"hosts.yml": json.dumps({"all": {"hosts": hosts}})})
    done = ansible(tmp_path, "ansible-playbook", "-i", "hosts.yml", "play.yml")
    assert done.returncode == 0, done.stdout
    for name, (_, _, after) in machines.items():
        assert (tmp_path / name).read_text() == f'OPTIONS="{after}"\n'


@pytest.fixture
def kubernetes(tmp_path):
    """Helm's options for an API server without nodes."""
    token, key = secrets.token_hex(), tmp_path / "accounts.key"
    write(tmp_path, {"tokens.csv": f"{token},admin,1,system:masters\n"})
    subprocess.run(["openssl", "genrsa", "-out", key], check=True)
    with ExitStack() as stack:
        clients, peers, api = ports = [Reservation() for _ in range(3)]
        for port in ports:
            stack.callback(port.release)
        commands = {
            clients: f"etcd --listen-client-urls http://{clients.address} --listen-peer-urls http://{peers.address} "
            f"--advertise-client-urls http://{clients.address}",
            api: f"kube-apiserver --etcd-servers http://{clients.address} --bind-address {HOST} --cert-dir . "
            f"--advertise-address {HOST} --endpoint-reconciler-type none --token-auth-file tokens.csv "
            f"--secure-port {api.address.rpartition(':')[2]} --service-account-issuer tests "
            f"--service-account-key-file {key.name} --service-account-signing-key-file {key.name}",
        }
        for port, line in commands.items():
            words = line.split()
            process = Process(words[0], words, log=tmp_path / f"{words[0]}.log", env=os.environ, cwd=tmp_path)
            stack.callback(process.kill)
            process.start()
            process.wait_listening(port.address, 300)
        probe = ["curl", "-fsk", "-H", f"Authorization: Bearer {token}", f"https://{api.address}/readyz"]
        process.wait_for(lambda: subprocess.run(probe, check=False).returncode == 0, 300, 1)
        yield [f"--kube-apiserver=https://{api.address}", f"--kube-token={token}", "--kube-insecure-skip-tls-verify"]


@pytest.mark.timeout(600)
@pytest.mark.needs("curl", "etcd", "helm", "kube-apiserver", "openssl")
def test_an_upgrade_of_the_chart_keeps_the_cronjob_s_choice_unless_the_values_have_one(tmp_path, kubernetes):
    def has_volumes(given):
        values = [chart_example("hub.yaml"), {"serverBackup": {"enabled": True} | given}]
        printed = helm(tmp_path, "upgrade", "--install", "r", CHART, "--output=json", *kubernetes, values=values)
        return '- "--volumes"' in json.loads(printed)["manifest"]

    steps = [{}, {}, {"volumes": False}, {}, {"volumes": True}]
    assert list(map(has_volumes, steps)) == [True, True, False, False, True]
