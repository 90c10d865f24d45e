"""The part `year_four` of the run `ansible`: a cloud whose first certificates have expired.

The previous release deploys it with all clocks set 1,250 days back. The clocks then advance in steps, and the peers and
gateways renew their certificates. No playbook runs until the clocks are right, so the control machine's copies expire.
"""

from __future__ import annotations

import contextlib
import datetime
import shutil
from collections.abc import Iterator
from pathlib import Path

from cryptography import x509

from chaos.checkout import RUN_DIR
from chaos.cluster.disturbances import Disturbances
from chaos.cluster.processes import ProcessError, wait_until
from ops.soak.control_machine import CONTROL, SECRETS, Control, boot, restrictions
from ops.soak.machines import BOOT_MAX_S, Machines
from ops.soak.runs.ansible_day_two import AMS, HOSTS, NEW_ZONE, Cloud, replace_release

# More than a year apart, so that each step makes a renewal due. On the last day, ten-year certificates are due too.
DAYS = (0, 400, 800, 1250)
_DAY_S = 86_400
_OPERATOR = f"{SECRETS}/registry/clients/operator/tls/cert.pem"
_OLD_ZONES_KEYS = f"sha256sum {SECRETS}/registry/gateways/{{ams,fra}}-1/tls/key.pem"


class _Clocks:
    """Sets the wall clock of the services, SSH sessions and shells on some machines, with a preloaded library."""

    def __init__(self, site: Machines, addresses: list[str]) -> None:
        self._site = site
        self._addresses = addresses
        self._disturbances = Disturbances(RUN_DIR / "soak" / "ansible" / "clock")
        if self._disturbances.missing:
            raise ProcessError(self._disturbances.missing)
        self._files = self._disturbances.environment("all")
        variables = "LD_PRELOAD=/usr/lib/clock.so DISTURBANCE=/etc/clock"
        for address in addresses:
            shutil.copy(self._files["LD_PRELOAD"], site.path(address, "/usr/lib/clock.so"))
            shutil.copy(self._files["DISTURBANCE"], site.path(address, "/etc/clock"))
            site.sh(address, f"chmod 644 /usr/lib/clock.so /etc/clock; printf '%s\\n' {variables} >>/etc/environment")
            for unit in ("raftreg@", "zonegw"):
                directory = f"/etc/systemd/system/{unit}.service.d"
                site.sh(
                    address, f"mkdir {directory}; printf '[Service]\\nEnvironment={variables}\\n' >{directory}/a.conf"
                )
            site.sh(address, variables)

    def set_back(self, days: int) -> None:
        self._disturbances.set("all", clock_ahead_s=-days * _DAY_S)
        numbers = Path(self._files["DISTURBANCE"]).read_bytes()
        for address in self._addresses:
            with self._site.path(address, "/etc/clock").open("r+b") as file:  # running processes have it mapped
                file.write(numbers)


def year_four(control: Control, package: Path) -> None:
    """Age a cloud of the previous release, upgrade it to `package`, and then extend, change and repair it."""
    cloud = Cloud(control)
    image = _deploy_and_age(cloud)
    keys = control.sh(_OLD_ZONES_KEYS)
    control.sh(f"cp -a {SECRETS} aged-secrets")
    _upgrade(cloud, package)
    _add_zone_and_replace_peer(cloud, image)
    _recover_machines(cloud, image)
    cloud.require(control.sh(_OLD_ZONES_KEYS) == keys, "an old zone has a new key")
    _extend_images_authority(cloud)
    _recover_zone_from_expired_copy(cloud, image)


def _deploy_and_age(cloud: Cloud) -> str:
    """Deploy in the past, and advance the clocks to today. Return an image of *ams* from the first day."""
    boot(cloud.site, *HOSTS.values())
    clocks = _Clocks(cloud.site, [CONTROL, *HOSTS.values()])
    clocks.set_back(DAYS[-1])
    cloud.play()
    image = cloud.upload("ams1")
    for day in DAYS[1:]:
        clocks.set_back(DAYS[-1] - day)
        _await_renewals(cloud, day - DAYS[-1] + 3 * 365 - 1)
    for copy in ("ams1", "gateways/ams-1", "gateways/fra-1"):
        days = _days_left(cloud.site.path(CONTROL, f"{SECRETS}/registry/{copy}/tls/cert.pem"))
        cloud.require(days < 0, f"the control machine's certificate {copy} is still valid for {days} days")
    return image


def _await_renewals(cloud: Cloud, days: int) -> None:
    """Wait until each peer and gateway has a certificate that is valid for that many days from today."""
    patterns = [(host, "var/lib/zonegw/renewed-*.pem") for host in HOSTS]
    patterns += [(host, "var/lib/zonegw/group/cert.pem") for host in AMS]
    patterns += [(host, "var/lib/raftreg/*/renewed-*.pem") for host in AMS]

    def outdated() -> list[tuple[str, str]]:
        return [
            (host, pattern)
            for host, pattern in patterns
            if not any(_days_left(file) >= days for file in cloud.site.path(HOSTS[host], "/").glob(pattern))
        ]

    if not wait_until(lambda: not outdated(), BOOT_MAX_S, 0.5):
        raise ProcessError(f"these certificates were not renewed: {outdated()}")


def _days_left(file: Path) -> int:
    end = x509.load_pem_x509_certificate(file.read_bytes()).not_valid_after_utc
    return (end - datetime.datetime.now(datetime.UTC)).days


def _upgrade(cloud: Cloud, package: Path) -> None:
    """Upgrade and deploy. The gateways must warn of their expired files until the playbook has renewed them."""
    control = cloud.control
    replace_release(cloud, package)
    cloud.play(playbook="upgrade")
    cloud.sh("fra1", "zonegw status --json | grep 'the configured certificate .* has expired'")
    with _polling(cloud, "renewal"):
        cloud.play()
    for host in HOSTS:
        cloud.sh(host, "! zonegw status --json | grep '\"expiry\"'")
    cloud.require(_days_left(cloud.site.path(CONTROL, _OPERATOR)) > 3640, "the operator's certificate was not renewed")
    served = f"openssl s_client -connect {HOSTS['fra1']}:9292 </dev/null 2>/dev/null"
    control.sh(f"{served} | openssl x509 -noout -checkend {3640 * _DAY_S}")
    _require_metrics(cloud, images=3650, images_authority=3650 - DAYS[-1])


def _require_metrics(cloud: Cloud, **days: int) -> None:
    """Check that *fra* reports these kinds of certificates as valid for about that many days."""
    fetching = "from urllib.request import urlopen; print(urlopen('http://127.0.0.1:9294/metrics').read().decode())"
    lines = cloud.sh("fra1", f'python3 -c "{fetching}" | grep ^zonegw_certificate_end').splitlines()
    now_s = datetime.datetime.now(datetime.UTC).timestamp()
    found = {line.split('"')[1]: round((float(line.split()[-1]) - now_s) / _DAY_S) for line in lines}
    cloud.require(days.items() <= found.items(), f"the metric gives these days: {found}")


@contextlib.contextmanager
def _polling(cloud: Cloud, name: str) -> Iterator[None]:
    """Check that no request to *ams* fails during the block, for a client that trusts the first images-ca.pem."""
    control = cloud.control
    trust = '--cacert aged-secrets/images-ca.pem -H "X-Auth-Token: $TOKEN"'
    request = f"curl -sSf -m 30 -o /dev/null {trust} https://{HOSTS['ams1']}:9292/v2/images && echo served"
    control.sh(f"touch polling; (set +e; while [ -e polling ]; do {request}; sleep 0.5; done) >polled 2>&1 &")
    try:
        yield
    finally:
        lines = control.sh("rm polling; cat polled").splitlines()
    failures = [line for line in lines if line != "served"]
    control.outcome.figures[f"requests_during_{name}"] = {"sent": len(lines), "failed": len(failures)}
    cloud.require(bool(lines) and not failures, f"requests failed during the {name}: {failures[:3]}")


def _add_zone_and_replace_peer(cloud: Cloud, image: str) -> None:
    before = cloud.registry()
    boot(cloud.site, *NEW_ZONE.values())
    cloud.hosts |= NEW_ZONE
    cloud.gateways["lon1"] = {"raftreg_zone": "lon"}
    cloud.play(f"--limit lon1 {restrictions(lon=['demo'])}")
    cloud.download(image, "lon1")
    cloud.download(cloud.upload("lon1"), "fra1")
    cloud.peers = dict.fromkeys(("ams1", "ams2", "fra1"))
    cloud.play()
    cloud.require(cloud.registry() == before, "the replacement has changed the cluster")


def _reinstall(cloud: Cloud, *hosts: str) -> None:
    for host in hosts:
        cloud.site.wipe(cloud.hosts[host])
        boot(cloud.site, cloud.hosts[host])


def _recover_machines(cloud: Cloud, image: str) -> None:
    """Reinstall an original peer that is also in the group, and then the single gateway of *fra*."""
    for host in ("ams1", "fra1"):
        _reinstall(cloud, host)
        cloud.play(f"--limit {host}")
        cloud.download(image, host)
    cloud.control.sh(f"raftreg verify --config {SECRETS}/registry")
    cloud.require_idle_run()


def _extend_images_authority(cloud: Cloud) -> None:
    with _polling(cloud, "extension"):
        cloud.play("--limit ams1,fra1 -e raftreg_extend_images_ca=true")
    _require_metrics(cloud, images_authority=3650)
    cloud.create("ams2")


def _recover_zone_from_expired_copy(cloud: Cloud, image: str) -> None:
    """Lose the single gateway while the control machine has only its expired certificate. Only *fra* gets a new key."""
    control = cloud.control
    before = control.sh(_OLD_ZONES_KEYS).splitlines()
    control.sh(f"cp aged-secrets/registry/gateways/fra-1/tls/cert.pem {SECRETS}/registry/gateways/fra-1/tls/")
    _reinstall(cloud, "fra1")
    cloud.play("--limit fra1,ams2")
    cloud.download(image, "fra1")
    are_kept = [*map(str.__eq__, before, control.sh(_OLD_ZONES_KEYS).splitlines())]
    cloud.require(are_kept == [True, False], f"the keys of ams and fra are kept: {are_kept}")
