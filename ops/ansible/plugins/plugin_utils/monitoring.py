"""Plans the files for Prometheus and Alertmanager on the machines of the group `raftreg_monitoring_hosts`."""

from __future__ import annotations

import ipaddress
import re
from typing import Any

from .errors import Refused
from .keys import is_address

Table = dict[str, Any]

GROUP = "raftreg_monitoring_hosts"
PEER_PORT = 9592
GATEWAY_PORT = 9294
_SEVERITIES = {"critical", "warning"}


def plan_host(host: str, variables: Table) -> Table:
    """Check the variables of a monitoring host, and return where its files go. Raises Refused.

    The receivers are not returned, because they contain secrets.
    """
    directory = variables.get("monitoring_directory", "/etc/prometheus")
    if not directory.startswith("/"):
        raise Refused(f"{host}: raftreg_monitoring_directory is {directory!r}. Give an absolute path.")
    if "alert_receivers" in variables:
        _check_receivers(variables["alert_receivers"], f"{host}: raftreg_alert_receivers")
    return {
        "host": host,
        # A directory of our own, so that no file of the site is ever replaced.
        "directory": f"{directory.rstrip('/')}/raftreg",
        "has_receivers": "alert_receivers" in variables,
        "group": variables.get("alertmanager_group", "prometheus"),
    }


def _check_receivers(receivers: Table, where: str) -> None:
    """Raise Refused unless both severities have a destination. Alertmanager accepts a receiver that sends nothing."""
    if receivers.keys() != _SEVERITIES:
        raise Refused(f"{where} needs exactly the keys critical and warning, but has {sorted(receivers)}.")
    for severity, receiver in receivers.items():
        if not isinstance(receiver, dict) or not receiver:
            raise Refused(f"{where}.{severity} must be a mapping, such as {{email_configs: [...]}}.")
        for key, destinations in receiver.items():
            if not (re.fullmatch(r"\w+_configs", key) and isinstance(destinations, list) and destinations):
                raise Refused(
                    f"{where}.{severity}.{key} must be a key of Alertmanager's receivers, such as email_configs, with "
                    "a list of destinations."
                )


def scrape_address(settings: Table, address: str, port: int, where: str) -> str:
    """Return the HOST:PORT at which Prometheus reaches a process with these settings. Raises Refused.

    `address` is that of its machine, in brackets if it is IPv6. `where` names the settings in a message.
    """
    table = settings.get("monitoring", {})
    listen = table.get("listen", f"{address}:{port}") if isinstance(table, dict) else ""
    host, _, given_port = str(listen).rpartition(":")
    bare = host.strip("[]")
    parsed = ipaddress.ip_address(bare) if is_address(bare) else None
    is_local = host == "localhost" or (parsed is not None and parsed.is_loopback and host != address)
    if is_local or not given_port.isdecimal():
        raise Refused(
            f"{where}.monitoring.listen is {listen!r}, which the machines of {GROUP} can't scrape. Take it out, or "
            f"set it to {address}:{port}."
        )
    is_everywhere = not host or (parsed is not None and parsed.is_unspecified)
    return f"{address if is_everywhere else host}:{given_port}"
