"""Which certificates on the control machine a run renews. The soak renews those of a real cloud in its fourth year."""

import datetime
import time

import pytest

from ops.ansible.plugins.plugin_utils import renewals
from ops.ansible.plugins.plugin_utils.errors import Refused
from raftreg.client.configured import tls_directory
from raftreg.credentials import certificates
from raftreg.credentials.certificates import Subject
from raftreg.offline import init
from tests.harness.certificates import days_ago, renewal_of

RENEWED = "/var/lib/zonegw/renewed-0123456789abcdef.pem"
NOTHING = {"copies": {}, "new_keys": [], "images": [], "warnings": [], "operator": False}


def deploy(secrets, age_days):
    """Create the keys of a cloud with the zone fra, and return the files of the zone and of a peer."""
    plan = init.Plan([init.parse_peer("a=127.0.0.1:1,127.0.0.1:2")], {"fra-1": "fra"}, declared=True)
    with days_ago(age_days):
        init.initialise(secrets / "registry", plan, offline=True)
    return tls_directory(secrets / "registry/gateways/fra-1/tls"), tls_directory(secrets / "registry/a/tls")


def write_certificate(file, days_left):
    authority = certificates.create_authority("images")
    lifetime = datetime.timedelta(days=days_left)
    made = certificates.create_credentials(authority, Subject("images", "client"), lifetime=lifetime)
    file.write_bytes(certificates.key_pem(made.key) + made.pem)


def planned(secrets, states, issued=None):
    return renewals.plan(secrets, {"fra": ["fra1", "fra2"]}, issued or {}, states)


@pytest.mark.parametrize("age_days", [400, 1100])
def test_the_copy_follows_the_latest_renewal_and_then_stays(tmp_path, age_days):
    zone, voter = deploy(tmp_path, age_days)
    renewed = renewal_of(zone, voter).decode()
    states = {"fra1": {"/etc/zonegw/tls/cert.pem": zone.cert.read_text()}, "fra2": {RENEWED: renewed.strip()}}
    assert planned(tmp_path, states) == NOTHING | {"copies": {str(zone.cert.parent): renewed}}
    zone.cert.write_text(renewed)
    assert planned(tmp_path, states) == NOTHING


def test_the_renewal_of_a_replaced_key_and_a_corrupt_file_are_ignored(tmp_path):
    zone, voter = deploy(tmp_path, 400)
    earlier = renewal_of(zone, voter).decode()
    with days_ago(10):
        init.add_certificates(tmp_path / "registry", {"fra-1": "fra"}, [], replace=True)
    corrupt = renewal_of(zone, voter).decode().replace("MII", "AAA")
    assert planned(tmp_path, {"fra1": {RENEWED: earlier}, "fra2": {RENEWED: corrupt}}) == NOTHING


def test_a_zone_gets_a_new_key_only_if_none_of_its_machines_can_have_a_valid_certificate(tmp_path):
    deploy(tmp_path / "young", 1090)
    assert planned(tmp_path / "young", {"fra1": {}, "fra2": {}}) == NOTHING
    deploy(tmp_path, 1100)
    assert planned(tmp_path, {"fra1": {}, "fra2": {}})["new_keys"] == ["fra"]
    with pytest.raises(Refused, match="Include fra2 in the run"):
        planned(tmp_path, {"fra1": {}})


@pytest.mark.parametrize("error_days", [-1100, 2])
def test_nothing_is_replaced_while_the_clocks_disagree(tmp_path, error_days):
    deploy(tmp_path, 1100)
    for name in ("images.pem", "images-ca.pem"):
        write_certificate(tmp_path / name, 10)
    states = {"fra1": {"time": str(int(time.time()) + error_days * 86_400)}, "fra2": {}}
    steps = planned(tmp_path, states, {"fra": str(tmp_path / "images.pem")})
    assert steps == NOTHING | {"warnings": steps["warnings"]}
    assert "The clocks of fra1 and the control machine differ" in steps["warnings"][0]
    with pytest.raises(Refused, match="the clocks of fra1"):
        renewals.check_images_authority(tmp_path, True, states)


@pytest.mark.parametrize(("age_days", "is_due"), [(1210, False), (1220, True)])
def test_ten_year_certificates_are_renewed_after_a_third_of_their_lifetime(tmp_path, age_days, is_due):
    deploy(tmp_path, age_days)
    write_certificate(tmp_path / "images.pem", 3650 - age_days)
    steps = planned(tmp_path, {"fra1": {}, "fra2": {}}, {"fra": str(tmp_path / "images.pem")})
    assert (steps["operator"], bool(steps["images"])) == (is_due, is_due)
    renewals.check_operator(tmp_path)


def test_an_expired_certificate_of_the_operator_stops_the_run_with_its_remedy(tmp_path):
    deploy(tmp_path, 3651)
    with pytest.raises(Refused, match="--operator --replace"):
        renewals.check_operator(tmp_path)


@pytest.mark.parametrize(("days_left", "extends", "count"), [(366, False, 0), (364, False, 1), (364, True, 0)])
def test_each_run_warns_in_the_last_year_of_the_images_authority(tmp_path, days_left, extends, count):
    write_certificate(tmp_path / "images-ca.pem", days_left)
    warnings = renewals.check_images_authority(tmp_path, extends, {})
    assert ["raftreg_extend_images_ca=true" in warning for warning in warnings] == [True] * count
