"""Keystone, policy and property protections of a Glance."""

import re
from collections.abc import Callable, Mapping
from typing import Any

from raftreg.service.mistakes import ConfigError, at
from zonegw.access import policy_files
from zonegw.access.policy_defaults import DEFAULTS
from zonegw.access.property_protection import EVERYONE, NOBODY, OPERATIONS
from zonegw.cli.from_glance.carried import Carried
from zonegw.cli.from_glance.options import Options, Section, sections_in, text_of
from zonegw.config.keystone import CACHE_MAX_S


def v3(url: str) -> str:
    """Glance discovers the version of Keystone's API."""
    return re.sub(r"(/v3|/v2\.0)?/*$", "", url, count=1) + "/v3"


def domains(value_of: Callable[[str], str | None], section: Section, carried: Carried) -> dict[str, str | None]:
    """The settings `user_domain` and `project_domain` of an account."""
    found = {}
    for key in ("user_domain", "project_domain"):
        found[key] = value_of(f"{key}_name")
        if value_of(f"{key}_id") not in (None, "default") and not found[key]:
            carried.leave_out(section, f"{key}_id", f"write the domain's name as {key}")
    return found


def keystone(options: Options, carried: Carried) -> None:
    middleware = options.section("keystone_authtoken")
    account = options.section(middleware.text("auth_section") or "keystone_authtoken")
    if (url := account.text("auth_url")) is None:
        carried.to_do.append("Glance has no auth_url in [keystone_authtoken], so only static tokens are accepted")
        return
    account.text("auth_type")
    if credential := account.text("application_credential_id"):
        secret = carried.file("keystone-secret", account.secret("application_credential_secret"))
        login = {"application_credential_id": credential, "application_credential_secret_file": secret}
    else:
        login = {
            "user": account.text("username") or account.text("user_name"),
            "project": account.text("project_name") or account.text("tenant_name"),
            "password_file": carried.file("keystone-password", account.secret("password")),
        }
    if not all(login.values()):
        raise ConfigError(
            f"[{account.names[0]}] of Glance has neither username, password and project_name, nor "
            "application_credential_id with its secret: name the account with --keystone"
        )
    cache_s = middleware.number("token_cache_time")
    if cache_s is not None and not 1 <= cache_s <= CACHE_MAX_S:
        cache_s = max(1, min(cache_s, CACHE_MAX_S))
        carried.leave_out(middleware, "token_cache_time", f"the nearest possible value is {cache_s}")
    carried.set("auth", methods=["tokens", "keystone"])
    carried.set(
        "auth.keystone", url=v3(url), **login, **domains(account.text, account, carried), token_cache_max_s=cache_s,
        ca_file=carried.copy("keystone-ca.pem", middleware, "cafile"), service_type=middleware.text("service_type"),
        service_token_roles=middleware.items("service_token_roles"),
    )  # fmt: skip


def policy(options: Options, carried: Carried) -> None:
    """The files are copied: a cut-over freezes Glance by changing its own."""
    section = options.section("oslo_policy", "DEFAULT")
    named = section.text("policy_file")
    files = map(options.path, [named] if named else ["policy.yaml", "policy.json"])
    if file := next((one for one in files if one.exists()), None):
        carried.set("policy", file=carried.file("policy.yaml", text_of(file)))
    elif named:
        carried.leave_out(section, "policy_file", "the file does not exist, so the default rules hold")
    directories = [one for one in map(options.path, section.repeated("policy_dirs") or ["policy.d"]) if one.is_dir()]
    for number, directory in enumerate(directories):
        for one in sorted(directory.iterdir()):
            if one.is_file() and not one.name.startswith("."):
                carried.file(f"policy.d/{number:02}-{one.name}", text_of(one))
                carried.set("policy", dirs=["policy.d"])
    rules = {**DEFAULTS, **{name: one.rule for name, one in policy_files.written_rules(file, directories, {}).items()}}
    if rules["add_image"] == NOBODY:
        carried.to_do.append('Glance is frozen: remove the rules with "!" from the copy of its policy')
    _protections(options.section("DEFAULT"), rules, carried)


def _protections(section: Section, rules: Mapping[str, Any], carried: Carried) -> None:
    by_policy = section.text("property_protection_rule_format") == "policies"
    if not (named := section.text("property_protection_file")):
        return
    file, rows = section.options.path(named), []
    for pattern, operations in sections_in(file).items():
        rows.append(row := dict[str, Any](pattern=pattern))
        for name in OPERATIONS:
            if (text := operations.get(name)) is None:
                raise ConfigError(at(file, None, f"[{pattern}] needs all of {', '.join(OPERATIONS)}"))
            roles = [role.strip() for role in text.split(",") if role.strip()]
            found = _roles(f"rule:{text}", rules) if by_policy and text not in ("", EVERYONE, NOBODY) else roles
            if found is None:
                reason = "a rule that is no list of roles allows no role, until you edit [[property_protections]]"
                carried.leave_out(section, f"property_protection_file: {name} of [{pattern}]", reason)
            row[name] = found or [NOBODY]
    carried.values["property_protections"] = rows or [{"pattern": ".*"} | {name: [NOBODY] for name in OPERATIONS}]


def _roles(rule: Any, rules: Mapping[str, Any]) -> list[str] | None:
    """The roles for which a rule holds; None if it depends on more."""
    roles: list[str] = []
    for term in map(str.strip, str(rule).split(" or ")):
        name = term.partition(":")[2]
        if term in ("", EVERYONE) or re.fullmatch(r"role:[\w.-]+", term):
            roles.append(name or EVERYONE)
        elif term == f"rule:{name}" and name in rules:
            if (inner := _roles(rules[name], {key: one for key, one in rules.items() if key != name})) is None:
                return None
            roles += inner
        elif term != NOBODY:
            return None
    return roles
