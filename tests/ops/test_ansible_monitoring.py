"""The scrape addresses and the receivers that the playbook accepts. test_ansible.py writes the files."""

import pytest

from ops.ansible.plugins.plugin_utils import monitoring
from ops.ansible.plugins.plugin_utils.errors import Refused

MAIL = {"email_configs": [{"to": "cloud@example.org"}]}


def scraped(listen, address="10.0.0.1"):
    return monitoring.scrape_address({"monitoring": {"listen": listen}} if listen else {}, address, 9592, "a: settings")


@pytest.mark.parametrize(
    ("listen", "address", "expected"),
    [
        (None, "10.0.0.1", "10.0.0.1:9592"),
        (None, "[fd00::1]", "[fd00::1]:9592"),
        ("0.0.0.0:80", "10.0.0.1", "10.0.0.1:80"),
        ("[::]:80", "[fd00::1]", "[fd00::1]:80"),
        ("10.9.0.1:80", "10.0.0.1", "10.9.0.1:80"),
        ("a.example:80", "10.0.0.1", "a.example:80"),
    ],
)
def test_a_process_is_scraped_where_it_listens(listen, address, expected):
    assert scraped(listen, address) == expected


@pytest.mark.parametrize("listen", ["127.0.0.1:9592", "[::1]:9592", "localhost:9592", "10.0.0.1"])
def test_an_address_that_prometheus_cannot_reach_is_refused(listen):
    with pytest.raises(Refused, match=r"a: settings\.monitoring\.listen .* set it to 10\.0\.0\.1:9592"):
        scraped(listen)


@pytest.mark.parametrize(
    "receivers",
    [
        {},
        {"critical": MAIL},
        {"critical": MAIL, "warnings": MAIL},
        {"critical": MAIL, "warning": None},
        {"critical": MAIL, "warning": {}},
        {"critical": MAIL, "warning": [MAIL]},
        {"critical": MAIL, "warning": {"email_configs": []}},
        {"critical": MAIL, "warning": {"email_configs": None}},
        {"critical": MAIL, "warning": {"emailConfigs": MAIL["email_configs"]}},
    ],
)
def test_receivers_that_would_lose_notifications_are_refused(receivers):
    with pytest.raises(Refused, match="m: raftreg_alert_receivers"):
        monitoring.plan_host("m", {"alert_receivers": receivers})
