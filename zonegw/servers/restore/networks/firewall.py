"""Compares the rules of security groups. In doubt, a rule counts as allowing more."""

from collections.abc import Iterable, Mapping
from functools import lru_cache
from ipaddress import ip_network

from msgspec.structs import replace

from raftreg.service.human_values import listed
from zonegw.servers.model.topology import Group, Rule

_PROTOCOLS = {
    "0": None, "ip": None, "any": None, "1": "icmp", "6": "tcp", "17": "udp", "47": "gre", "50": "esp", "51": "ah",
    "58": "ipv6-icmp", "icmpv6": "ipv6-icmp", "112": "vrrp", "132": "sctp",
}  # fmt: skip
_ICMP = ("icmp", "ipv6-icmp")
_ALL_PORTS = 1, 65535
_RULES_SHOWN_MAX = 20
_parsed = lru_cache(4096)(ip_network)


def normal(rule: Rule) -> Rule:
    """Return the same rule for all spellings."""
    protocol = _PROTOCOLS.get(name := (rule.protocol or "any").lower(), name)
    if (protocol, rule.ethertype) == ("icmp", "IPv6"):
        protocol = "ipv6-icmp"
    if (rule.port_range_min, rule.port_range_max) == _ALL_PORTS:
        rule = replace(rule, port_range_min=None, port_range_max=None)
    prefix = _parsed(rule.remote_ip_prefix or "::/0", False)
    return replace(rule, protocol=protocol, remote_ip_prefix=str(prefix) if prefix.prefixlen else None, description="")


def beyond(rules: Iterable[Rule], others: Iterable[Rule]) -> list[Rule]:
    """Return the rules that no single one of `others` covers. Both name remote groups by the same IDs."""
    allowed = set(map(normal, others))
    differing = set(map(normal, rules)) - allowed
    return sorted((rule for rule in differing if not any(_covers(wide, rule) for wide in allowed)), key=str)


def _covers(wide: Rule, rule: Rule) -> bool:
    if (wide.direction, wide.ethertype) != (rule.direction, rule.ethertype):
        return False
    return wide.protocol in (None, rule.protocol) and _covers_ports(wide, rule) and _covers_remote(wide, rule)


def _covers_ports(wide: Rule, rule: Rule) -> bool:
    if wide.port_range_min is None or wide.protocol in _ICMP:
        return wide.port_range_min in (None, rule.port_range_min) and wide.port_range_max in (None, rule.port_range_max)
    first, last = rule.port_range_min or _ALL_PORTS[0], rule.port_range_max or _ALL_PORTS[1]
    return wide.port_range_min <= first and last <= (wide.port_range_max or wide.port_range_min)


def _covers_remote(wide: Rule, rule: Rule) -> bool:
    if wide.remote_ip_prefix and rule.remote_ip_prefix:
        outer, inner = _parsed(wide.remote_ip_prefix), _parsed(rule.remote_ip_prefix)
        return inner[0] in outer and inner[-1] in outer
    return not wide.remote_ip_prefix and wide.remote_group_id in (None, rule.remote_group_id)


def worded(rules: list[Rule], groups: Mapping[str, Group]) -> str:
    """`groups` has the rules' remote groups."""
    words = [_worded(rule, rule.remote_group_id and groups[rule.remote_group_id].title) for rule in rules]
    rest = len(words) - _RULES_SHOWN_MAX
    return listed(words[:_RULES_SHOWN_MAX] + [f"{rest} more"] * (rest > 0))


def _worded(rule: Rule, remote_group: str | None) -> str:
    """Such as `IPv4 tcp 22 from anywhere`."""
    ports = [str(port) for port in (rule.port_range_min, rule.port_range_max) if port is not None]
    numbers = "/".join(ports) if rule.protocol in _ICMP else "-".join(dict.fromkeys(ports))
    way, remote = "from" if rule.direction == "ingress" else "to", remote_group or rule.remote_ip_prefix or "anywhere"
    return " ".join(filter(None, (rule.ethertype, rule.protocol or "traffic", numbers, way, remote)))
