"""Translation of Glance's access control: Keystone, policy and property protections. Restrictions that a gateway lacks
are reported.
"""

import json
import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from raftreg.service.mistakes import ConfigError, with_location
from zonegw.access import policy_files
from zonegw.access.policy_defaults import defaults
from zonegw.access.property_protection import EVERYONE, NOBODY, OPERATIONS
from zonegw.cli.from_glance.carried import MISSING, Carried
from zonegw.cli.from_glance.files import files_in, sections_in, text_of
from zonegw.cli.from_glance.options import Options, Section
from zonegw.cli.from_glance.policy_differences import policy_problems
from zonegw.config.keystone import CACHE_MAX_S

_FALSE = "false|no|off|0"
_TRUE = "true|yes|on|1"
# Options of current and earlier Glance releases that a gateway lacks. Each has a pattern for the values with which
# Glance behaves like a gateway, and the problem to report for any other value.
_FIXED = {
    "DEFAULT.allow_anonymous_access": (_FALSE, "a gateway refuses clients without a token: give them one"),
    "DEFAULT.admin_role": ("|admin|__not_a_role.*", "add this role to the rule policy.context_is_admin"),
    "DEFAULT.owner_is_tenant": (_TRUE, "images belong to projects, never to users: give them new owners first"),
    "DEFAULT.allow_additional_image_properties": (_TRUE, "any property is allowed: use [[property_protections]]"),
    "DEFAULT.enable_v2_api": (_TRUE, "a gateway always serves the Images API v2"),
    "DEFAULT.image_location_quota": (r"-?[1-9]\d*", 'clients can add locations: set policy.add_image_location = "!"'),
    "DEFAULT.ca_file": ("", "a gateway doesn't check client certificates: let a proxy do that"),
    "DEFAULT.config_source": ("", "options from this source were not read: name a file with them by --from-glance"),
    "image_format.vmdk_allowed_types": (
        r"streamOptimized\s*,\s*monolithicSparse|monolithicSparse\s*,\s*streamOptimized",
        "a gateway accepts streamOptimized and monolithicSparse: to refuse both, edit images.disk_formats",
    ),
    "oslo_policy.enforce_scope": (_TRUE, "a gateway refuses tokens of a domain or the system: use those of a project"),
    "keystone_authtoken.enforce_token_bind": ("permissive|disabled", "a gateway doesn't check the binding of tokens"),
    "keystone_authtoken.certfile": ("", "a gateway sends Keystone no certificate: let it log in without one"),
    "keystone_authtoken.service_token_roles_required": (
        _TRUE,
        "a service token counts only with one of service_token_roles: give one to the users of Nova and Cinder",
    ),
}


def keystone_v3_url(url: str) -> str:
    """Return a Keystone URL that ends in /v3. Glance discovers the API version, so its URL may have another version or
    none.
    """
    return re.sub(r"(/v3|/v2\.0)?/*$", "", url, count=1) + "/v3"


def domains(value_of: Callable[[str], str | None], section: Section, carried: Carried) -> dict[str, str | None]:
    """Return the settings `user_domain` and `project_domain` for a Keystone account whose options `value_of` looks up.

    A domain other than the default that is given only by ID is reported as left out.
    """
    settings = {}
    for key in ("user_domain", "project_domain"):
        settings[key] = value_of(f"{key}_name")
        if value_of(f"{key}_id") not in (None, "default") and not settings[key]:
            carried.leave_out(section, f"{key}_id", f"write the domain's name as {key}")
    return settings


def check_fixed_options(options: Options, carried: Carried) -> None:
    """Check the Glance options that a gateway has no setting for, and report a problem for each value with which Glance
    behaves differently from a gateway.
    """
    for key, (same, difference) in _FIXED.items():
        section = options.section(key.partition(".")[0])
        name = key.partition(".")[2]
        if (value := section.parsed(name, str, "a string")) is None:
            continue
        if re.fullmatch(same, value, re.IGNORECASE):
            carried.leave_out(section, name, "not needed")
        else:
            carried.report_problem(section, name, difference)


def translate_keystone(options: Options, carried: Carried, *, with_account: bool) -> None:
    """Translate Glance's [keystone_authtoken] into [auth.keystone]. Without `with_account`, skip the service account,
    and translate only the options for validating tokens.
    """
    middleware = options.section("keystone_authtoken")
    if with_account and not _translate_account(middleware, carried):
        return
    cache_s = middleware.number("token_cache_time")
    if cache_s is not None and not 1 <= cache_s <= CACHE_MAX_S:
        cache_s = max(1, min(cache_s, CACHE_MAX_S))
        carried.leave_out(middleware, "token_cache_time", f"the nearest possible value is {cache_s}")
    carried.set(
        "auth.keystone",
        token_cache_max_s=cache_s,
        service_type=middleware.text("service_type"),
        service_token_roles=middleware.items("service_token_roles"),
    )
    if middleware.flag("service_token_roles_required") is None:
        carried.to_do.append("check that the users of Nova and Cinder have the role `service`, for service tokens")


def _translate_account(middleware: Section, carried: Carried) -> bool:
    """Translate Glance's service account in Keystone, and return whether Glance has one. Raises ConfigError if it is
    incomplete.
    """
    account = middleware.options.section(middleware.text("auth_section") or "keystone_authtoken")
    if (url := account.text("auth_url")) is None:
        carried.to_do.append("Glance has no auth_url in [keystone_authtoken], so only static tokens are accepted")
        if any(assignment.section == "keystone_authtoken" for assignment in middleware.options.assignments):
            carried.problems.append("Glance's users can't log in: name an account in Keystone with --keystone")
        return False
    if account.text("auth_type") not in (None, "password", "v3password", "v3applicationcredential"):
        carried.leave_out(account, "auth_type", "a gateway logs in by password or application credential, with API v3")
    if credential := account.text("application_credential_id"):
        secret = carried.add_file("keystone-secret", account.secret("application_credential_secret"))
        login = {"application_credential_id": credential, "application_credential_secret_file": secret}
    else:
        login = {
            "user": account.text("username"),
            "project": account.text("project_name"),
            "password_file": carried.add_file("keystone-password", account.secret("password")),
        }
    if not all(login.values()):
        raise ConfigError(
            f"[{account.names[0]}] of Glance has neither username, password and project_name, nor "
            "application_credential_id with its secret: name the account with --keystone"
        )
    carried.set("auth", methods=["tokens", "keystone"])
    carried.set(
        "auth.keystone",
        url=keystone_v3_url(url),
        **login,
        **domains(account.text, account, carried),
        ca_file=carried.copy("keystone-ca.pem", middleware, "cafile"),
    )
    return True


def translate_policy(options: Options, carried: Carried) -> None:
    """Carry over Glance's policy files and property protections.

    The policy files are copied instead of shared, because the operator later edits Glance's policy to make Glance
    read-only.
    """
    section = options.section("oslo_policy")
    named = section.text("policy_file")
    file = _policy_path(section, "policy_file", named or "policy.yaml", carried)
    if not (file or named):
        file = options.files.find("policy.json")
        if file:
            carried.to_do.append(f"{file} was read, as by earlier releases of Glance: check that yours reads it")
    if file:
        carried.set("policy", file=carried.add_file("policy.yaml", text_of(file)))
    names = [name for name in section.repeated("policy_dirs") or ["policy.d"] if name]
    paths = [_policy_path(section, "policy_dirs", name, carried) for name in names]
    directories = [path for path in paths if path and path.is_dir()]
    for number, directory in enumerate(directories):
        for path in files_in(directory):
            carried.add_file(f"policy.d/{number:02}-{path.name}", text_of(path))
            carried.set("policy", dirs=["policy.d"])
    is_new = section.flag("enforce_new_defaults")
    carried.set("policy", enforce_new_defaults=is_new)
    if is_new is None:
        carried.to_do.append("if Glance is older than 26 (2023.1), write enforce_new_defaults = false in [policy]")
    written = policy_files.written_rules(file, directories, {})
    rules = defaults(enforce_new=is_new is not False) | {name: entry.rule for name, entry in written.items()}
    if rules["add_image"] == NOBODY:
        carried.to_do.append('Glance is frozen: remove the rules with "!" from the copy of its policy')
    _translate_protections(options.section("DEFAULT"), rules, carried)
    protections = carried.values.get("property_protections", [])
    carried.problems += policy_problems(file, directories, protections, enforce_new_defaults=is_new is not False)


def _policy_path(section: Section, option: str, name: str, carried: Carried) -> Path | None:
    """Find Glance's policy file or directory `name`, or return None if it is missing, which Glance tolerates.

    A missing file is reported as a problem, because Glance may see it under another path. The exception is a path
    directly beside the configuration that is no symbolic link: there, the file certainly does not exist.
    """
    files = section.options.files
    if found := files.find(name):
        return found
    if (files.home / name).parent != files.home or os.path.islink(files.home / name):
        carried.report_problem(section, option, f"{MISSING}, so its rules are lost: if Glance has it, copy it there")
    elif section.repeated(option):
        carried.leave_out(section, option, "the file does not exist, so the default rules apply")
    return None


def _translate_protections(section: Section, rules: Mapping[str, Any], carried: Carried) -> None:
    if not (named := section.text("property_protection_file")):
        return
    if (file := section.options.files.find(named)) is None:
        carried.report_problem(
            section, "property_protection_file", f"{MISSING}, so no role can use properties: copy it there"
        )
    by_policy = section.text("property_protection_rule_format") == "policies"
    rows = []
    sections = sections_in(file) if file else {}
    for pattern, operations in sections.items():
        row: dict[str, Any] = {"pattern": pattern}
        rows.append(row)
        for name in OPERATIONS:
            if (text := operations.get(name)) is None:
                raise ConfigError(with_location(file, None, f"[{pattern}] needs all of {', '.join(OPERATIONS)}"))
            roles = [role.strip() for role in text.split(",") if role.strip()]
            allowed = _roles(f"rule:{text}", rules) if by_policy and text not in ("", EVERYONE, NOBODY) else roles
            if allowed is None:
                reason = "a rule that is not a list of roles allows no role, until you edit [[property_protections]]"
                carried.report_problem(section, f"property_protection_file: {name} of [{pattern}]", reason)
            row[name] = allowed or [NOBODY]
    carried.values["property_protections"] = rows or [{"pattern": ".*"} | {name: [NOBODY] for name in OPERATIONS}]


def _roles(rule: Any, rules: Mapping[str, Any]) -> list[str] | None:
    """Convert a policy rule into the list of roles that satisfy it. Return None if it is more complex than alternatives
    of roles.
    """
    roles: list[str] = []
    for term in map(str.strip, str(rule).split(" or ")):
        name = term.partition(":")[2]
        if term in ("", EVERYONE) or re.fullmatch(r"role:[\w.-]+", term):
            roles.append(name or EVERYONE)
        elif term == f"rule:{name}" and name in rules:
            other_rules = {key: other for key, other in rules.items() if key != name}
            inner = _roles(rules[name], other_rules)
            if inner is None:
                return None
            roles += inner
        elif term != NOBODY:
            return None
    return roles


def check_schema(options: Options, carried: Carried) -> None:
    """Report where Glance's schema-image.json differs from a gateway's built-in schema.

    Glance refuses images that don't match that file, whereas a gateway knows only its standard content.
    """
    from zonegw.api.schema import USUAL_PROPERTIES  # it imports the server, which would slow every command

    if (file := options.files.find("schema-image.json")) is None:
        return
    try:
        document = json.loads(text_of(file))
        if "properties" in document:
            properties = document["properties"]
            required = document.get("required")
        else:
            properties = document
            required = []
        own = [
            name
            for name, definition in properties.items()
            if _constraints(definition) != _constraints(USUAL_PROPERTIES.get(name, {}))
        ]
        demanded = sorted({*own, *(required or ())})
        more = sorted(properties.keys() - USUAL_PROPERTIES.keys())
    except (ValueError, TypeError, AttributeError):
        raise ConfigError(with_location(file, None, "this is not JSON with a schema for each property")) from None
    if demanded:
        remedy = "restrict who sets them with [[property_protections]]"
        carried.problems.append(f"{file}: a gateway doesn't check its rules for {', '.join(demanded)}: {remedy}")
    if demanded or more:
        carried.left_out[f"{file.name}: {', '.join(sorted({*demanded, *more}))}"] = "a gateway's schema is fixed"


def _constraints(schema: Mapping[str, Any]) -> dict[str, Any]:
    return {"type": "string"} | {
        key: value for key, value in schema.items() if key not in ("description", "title", "is_base")
    }
