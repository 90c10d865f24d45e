"""A running cluster on the machines of the guide, for the tests of pages that begin where first-cluster.md ends."""

from __future__ import annotations

import contextlib

from ops.dev import setup
from ops.dev.keystone import PASSWORD, PROJECT, REQUEST_TIMEOUT_S, USER, keystone
from tests.harness.guide import Guide

GATEWAYS = {"ams": "10.0.1.1", "fra": "10.0.2.1"}
CHOSEN_PASSWORD = "chosen"


@contextlib.contextmanager
def guided_cluster(directory):
    """Follow first-cluster.md up to its first download. Yield the guide, and the real Keystones by zone."""
    with (
        keystone(directory / "ams", region="ams") as of_ams,
        keystone(directory / "fra", region="fra") as of_fra,
        Guide(directory, off_loopback=True) as guide,
    ):
        # What the page expects of its reader.
        manage = f"{setup.OPENSTACK.command('keystone-manage')} --config-file {of_fra.directory}/keystone.conf"
        guide.values |= {"PASSWORD": CHOSEN_PASSWORD, "keystone-manage": manage}
        for zone, server in (("ams", of_ams), ("fra", of_fra)):
            guide.values[f"https://keystone.{zone}.example:5000/v3"] = server.auth_url
            guide.path(f"/root/{zone}-openrc").write_text(
                f"export OS_AUTH_URL={server.auth_url} OS_USERNAME={USER} OS_PASSWORD={PASSWORD} OS_REGION_NAME={zone} "
                f"OS_PROJECT_NAME={PROJECT} OS_USER_DOMAIN_NAME=Default OS_PROJECT_DOMAIN_NAME=Default"
            )
        guide.sh("mkdir -p /etc/ssl/certs; touch /etc/ssl/certs/ca-certificates.crt")
        guide.carried |= {"TOKEN": r"--join (\S+)", "DEMO_ID": r"(?m)^([0-9a-f]{32})$"}
        guide.patient.append("^raftreg status|image save --file copy")

        guide.run("first-cluster.md", "1. Install", "2. Start the registry", "3. Prepare Keystone")
        guide.run("first-cluster.md", "4. Set up the gateways")
        for machine in GATEWAYS.values():
            # The Keystones share their machine with all the rest, and with other tests.
            file = guide.path("/etc/zonegw/zonegw.toml", machine)
            file.write_text(file.read_text().replace("# wait_max_s = 5\n", f"wait_max_s = {REQUEST_TIMEOUT_S}\n"))
        guide.run("first-cluster.md", "5. Start the gateways")
        guide.run("first-cluster.md", "6. Upload in one zone, download in the other")
        yield guide, {"ams": of_ams, "fra": of_fra}


def small_cluster(guide: Guide, *, peers: str = "a", zones: tuple[str, ...] = ("ams", "fra")) -> None:
    """Set up a cluster as first-cluster.md does, but with fewer peers, and without Keystone and TLS.

    http://10.0.1.1:9292 is the Images API, also where a page says https://. 10.0.0.1 has $RAFTREG_CONFIG, and each
    gateway has a static token of an administrator in $TOKEN.
    """
    machines = {name: f"10.0.0.{number}" for number, name in enumerate(peers, 1)}
    peer_options = " ".join(f"--peer {name}={host}:9590,{host}:9591" for name, host in machines.items())
    guide.sh(f"export RAFTREG_CONFIG=/etc/raftreg; raftreg init /etc/raftreg {peer_options}")
    for name, host in machines.items():
        guide.sh(f"scp -r /etc/raftreg/{name} {host}:/var/lib/raftreg/")
        guide.sh(f"raftreg bootstrap /var/lib/raftreg/{name}", on=host)
        guide.sh(f"systemctl start raftreg@{name}", on=host)
    guide.until("raftreg status")
    for zone in zones:
        host = GATEWAYS[zone]
        guide.values[guide.real(f"https://{host}:9292")] = guide.real(f"http://{host}:9292")
        token = guide.sh(f"raftreg gateway add {zone}-1 --zone {zone} --all-projects").split()[-1]
        guide.sh(f"zonegw init --join {token} --address {host}", on=host)
        guide.sh("TOKEN=$(zonegw token create --user admin --project admin --role admin)", on=host)
        guide.sh("systemctl start zonegw", on=host)
    for zone in zones:
        status = f'curl -sf -H "X-Auth-Token: $TOKEN" http://{GATEWAYS[zone]}:9292/zonegw/v1/status'
        guide.until(f"{status} | jq -e '.state == \"online\" and .ids_on_hand > 0' >/dev/null", on=GATEWAYS[zone])
