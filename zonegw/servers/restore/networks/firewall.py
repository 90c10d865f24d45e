"""Compares and describes the rules of security groups.

The comparison errs on the safe side: a rule that only several other rules cover together counts as allowing more.
"""

from collections.abc import Iterable, Mapping
from functools import lru_cache
from ipaddress import ip_network

from msgspec.structs import replace

from raftreg.service.human_values import listed
from zonegw.servers.model.topology import Group, Rule

_PROTOCOL_ALIASES = {
    "0": None,
    "ip": None,
    "any": None,
    "1": "icmp",
    "6": "tcp",
    "17": "udp",
    "47": "gre",
    "50": "esp",
    "51": "ah",
    "58": "ipv6-icmp",
    "icmpv6": "ipv6-icmp",
    "112": "vrrp",
    "132": "sctp",
}
_ICMP = ("icmp", "ipv6-icmp")
_PORT_MIN = 1
_PORT_MAX = 65535
_RULES_SHOWN_MAX = 20
_parse_range = lru_cache(4096)(ip_network)


def normalise_rule(rule: Rule) -> Rule:
    """Return the rule without its description, and with a canonical spelling of its protocol, ports and prefix."""
    spelling = (rule.protocol or "any").lower()
    protocol = _PROTOCOL_ALIASES.get(spelling, spelling)
    if protocol == "icmp" and rule.ethertype == "IPv6":
        protocol = "ipv6-icmp"
    if (rule.port_range_min, rule.port_range_max) == (_PORT_MIN, _PORT_MAX):
        rule = replace(rule, port_range_min=None, port_range_max=None)
    prefix = _parse_range(rule.remote_ip_prefix or "::/0", strict=False)
    return replace(rule, protocol=protocol, remote_ip_prefix=str(prefix) if prefix.prefixlen else None, description="")


def are_same_rules(rules: Iterable[Rule], others: Iterable[Rule]) -> bool:
    """Return whether two sets of rules are equal, apart from order, spelling and descriptions."""
    return set(map(normalise_rule, rules)) == set(map(normalise_rule, others))


def uncovered_rules(rules: Iterable[Rule], others: Iterable[Rule]) -> list[Rule]:
    """Return the `rules` that no single rule of `others` covers. Both must name remote groups by the same IDs."""
    allowed = set(map(normalise_rule, others))
    differing = set(map(normalise_rule, rules)) - allowed
    return sorted((rule for rule in differing if not any(_covers(wide, rule) for wide in allowed)), key=str)


def _covers(wide: Rule, rule: Rule) -> bool:
    """Return whether `wide` surely allows each packet that `rule` allows. Both must be normalised."""
    if (wide.direction, wide.ethertype) != (rule.direction, rule.ethertype):
        return False
    return wide.protocol in (None, rule.protocol) and _covers_ports(wide, rule) and _covers_remote(wide, rule)


def _covers_ports(wide: Rule, rule: Rule) -> bool:
    if wide.port_range_min is None or wide.protocol in _ICMP:
        return wide.port_range_min in (None, rule.port_range_min) and wide.port_range_max in (None, rule.port_range_max)
    first = rule.port_range_min or _PORT_MIN
    last = rule.port_range_max or _PORT_MAX
    return wide.port_range_min <= first and last <= (wide.port_range_max or wide.port_range_min)


def _covers_remote(wide: Rule, rule: Rule) -> bool:
    if wide.remote_ip_prefix and rule.remote_ip_prefix:
        outer = _parse_range(wide.remote_ip_prefix)
        inner = _parse_range(rule.remote_ip_prefix)
        return inner[0] in outer and inner[-1] in outer
    return not wide.remote_ip_prefix and wide.remote_group_id in (None, rule.remote_group_id)


def describe_rules(rules: list[Rule], remote_groups: Mapping[str, Group]) -> str:
    """Return the rules as a list in prose, such as `IPv4 tcp 22 from anywhere`. A long list is shortened."""
    phrases = [_describe_rule(rule, remote_groups) for rule in rules[:_RULES_SHOWN_MAX]]
    if len(rules) > _RULES_SHOWN_MAX:
        phrases.append(f"{len(rules) - _RULES_SHOWN_MAX} more")
    return listed(phrases)


def _describe_rule(rule: Rule, remote_groups: Mapping[str, Group]) -> str:
    ports = [str(port) for port in (rule.port_range_min, rule.port_range_max) if port is not None]
    numbers = "/".join(ports) if rule.protocol in _ICMP else "-".join(dict.fromkeys(ports))
    preposition = "from" if rule.direction == "ingress" else "to"
    remote = remote_groups[rule.remote_group_id].title if rule.remote_group_id else rule.remote_ip_prefix
    words = rule.ethertype, rule.protocol or "traffic", numbers, preposition, remote or "anywhere"
    return " ".join(filter(None, words))
