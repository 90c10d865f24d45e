"""Analysis of Glance's paste file, whose middleware can authenticate clients, restrict requests and override
options.
"""

import configparser
import re
from collections.abc import Iterator, Mapping

from zonegw.cli.from_glance.carried import MISSING, Carried
from zonegw.cli.from_glance.files import sections_in
from zonegw.cli.from_glance.options import Options

# The components of Glance's standard paste file. A gateway does their work itself, or doesn't need it.
_USUAL = re.compile(
    r"glance\.api(:(root_app|pipeline)_factory|\.(versions|v\d\.router):"
    r"|\.middleware\.(version_negotiation|cache|cache_manage|gzip|context):)"
    r"|oslo[._]middleware\W(cors|healthcheck|http_?proxy_?to_?wsgi|request_?id)|osprofiler\W|egg:paste#urlmap",
    re.IGNORECASE,
)


def apply_pipeline(options: Options, carried: Carried) -> None:
    """Apply the options that Glance's paste pipeline sets, and report the middleware that a gateway lacks.

    Call this before [keystone_authtoken] and [cors] are read, because it changes them.
    """
    section = options.section("paste_deploy")
    flavor = section.text("flavor")
    named = section.text("config_file")
    if (file := options.files.find(named or "glance-api-paste.ini")) is None:
        if named:
            carried.report_problem(section, "config_file", f"{MISSING}, so its middleware is unknown: copy it there")
        else:
            carried.to_do.append("glance-api-paste.ini was not found: check that it has no middleware of your own")
        if flavor:
            carried.leave_out(section, "flavor", "the paste file was not found")
        return
    sections = sections_in(file, configparser.ConfigParser(interpolation=None, strict=False))
    parts = {name.partition(":")[2].strip(): part for name, part in sections.items()}
    top = f"glance-api-{flavor}" if flavor else "glance-api"
    if top not in parts:
        carried.report_problem(section, "flavor", f"{file} has no such pipeline, so Glance's middleware is unknown")
        return
    factories = []
    for name in dict.fromkeys(_walk_components(top, parts, flavor or "default")):
        part = parts.get(name, {})
        about = f"config_file: {name}"
        factory = next((value for key, value in part.items() if key == "use" or key.startswith("paste.")), name)
        own = {key: value for key, value in part.items() if not re.match(r"use$|paste\.|oslo_config_", key)}
        factories.append(factory.lower())
        if re.search(r"keystonemiddleware\Wauth_token", factory):
            options.override("keystone_authtoken", own, file)
        elif re.search(r"keystonemiddleware\Waudit", factory):
            carried.leave_out(section, about, "a gateway sends no CADF events")
        elif "UnauthenticatedContext" in factory:
            carried.report_problem(
                section, about, "Glance treats every client as an administrator; a gateway needs tokens"
            )
        elif not (_USUAL.search(factory) or "pipeline" in part):
            carried.report_problem(section, about, "a gateway runs no middleware: if it restricts access, use a proxy")
        elif "cors" in factory.lower():
            options.override("cors", own, file)
    if not any("cors" in factory for factory in factories):
        for assignment in [assignment for assignment in options.assignments if assignment.section == "cors"]:
            options.assignments.remove(assignment)
            carried.leave_out(options.section("cors"), assignment.name, "Glance's pipeline lacks the filter `cors`")


def _walk_components(
    name: str, parts: Mapping[str, Mapping[str, str]], flavor: str, above: tuple[str, ...] = ()
) -> Iterator[str]:
    """Yield the paste component `name`, and recursively the components to which it passes requests. `above` guards
    against cycles.
    """
    yield name
    if name in above:
        return
    for key, value in parts.get(name, {}).items():
        if key in ("pipeline", "next", "filter-with", flavor) or key.startswith("/"):
            for inner in value.split():
                yield from _walk_components(inner, parts, flavor, (*above, name))
