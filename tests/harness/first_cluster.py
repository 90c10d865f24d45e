"""A running cluster on the machines of the guide, for the tests of pages that begin where first-cluster.md ends."""

from __future__ import annotations

from tests.harness.guide import Guide

GATEWAYS = {"ams": "10.0.1.1", "fra": "10.0.2.1"}


def small_cluster(guide: Guide, *, peers: str = "a", zones: tuple[str, ...] = ("ams", "fra")) -> None:
    """As first-cluster.md, with fewer peers, and without Keystone and HAProxy: http://10.0.1.1:9292 is the Images API.

    10.0.0.1 has $RAFTREG_CONFIG, and each gateway has a static token of an administrator in $TOKEN.
    """
    machines = {name: f"10.0.0.{number}" for number, name in enumerate(peers, 1)}
    listed = " ".join(f"--peer {name}={host}:9590,{host}:9591" for name, host in machines.items())
    guide.sh(f"export RAFTREG_CONFIG=/etc/raftreg; raftreg init /etc/raftreg {listed}")
    for name, host in machines.items():
        guide.sh(f"scp -r /etc/raftreg/{name} {host}:/var/lib/raftreg/")
        guide.sh(f"systemctl start raftreg@{name}", on=host)
    guide.until("raftreg level raise")
    for zone in zones:
        host = GATEWAYS[zone]
        token = guide.sh(f"raftreg gateway add {zone}-1 --zone {zone}").split()[-1]
        guide.sh(f"zonegw init --join {token} --address {host}", on=host)
        guide.sh("TOKEN=$(zonegw token create --user admin --project admin --role admin)", on=host)
        guide.sh("systemctl start zonegw", on=host)
    for zone in zones:
        status = f'curl -sf -H "X-Auth-Token: $TOKEN" http://{GATEWAYS[zone]}:9292/zonegw/v1/status'
        guide.until(f"{status} | jq -e '.state == \"online\" and .ids_on_hand > 0' >/dev/null", on=GATEWAYS[zone])
