"""Translates Glance's options into a gateway's settings. Each option that is set is either carried over or reported as
left out.
"""

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from urllib.parse import parse_qsl

from zonegw.cli.from_glance import access
from zonegw.cli.from_glance.carried import MISSING, Carried
from zonegw.cli.from_glance.options import Options, Section
from zonegw.cli.from_glance.pipeline import apply_pipeline
from zonegw.cli.from_glance.stores import translate_stores
from zonegw.config.imports import METHODS, WEB_DOWNLOAD
from zonegw.config.limits import MIB, WIDE_ITEMS_MAX
from zonegw.config.notifications import OSLO_OPTIONS

_PLUGINS = ("image_decompression", "image_conversion", "inject_image_metadata", "no_op")
# The reasons for leaving out unused options, by a pattern for the start of SECTION.NAME. The first match wins.
_REASONS = {
    r"DEFAULT\.bind_": "Glance keeps its address until the cut-over; choose the gateway's with --listen",
    r".*\.(enable_proxy_headers_parsing|secure_proxy_ssl_header)": "list your balancers in images.trusted_proxies",
    r".*(insecure|verify_ssl)$": "certificates are always verified; name a private authority as ca_file",
    r"DEFAULT\.hashing_algorithm": "imported images keep their hashes, and new ones get sha512",
    r"DEFAULT\.(debug|log|use_(syslog|stderr|journal|json)|default_log)": "a gateway logs to standard error; see [log]",
    r"(barbican\w*|key_manager)\.": "a gateway uses Barbican with its clients' tokens, and needs only its address",
    r"oslo_policy\.policy_default_rule": "a gateway refuses a policy that refers to an undefined rule",
    r"(database|os_glance_\w+|oslo_concurrency|task|taskflow_executor|wsgi)\.|.*\.memcache"
    r"|.*(chunk_size|thin_provisioning|large_object_size|www_authenticate_uri|auth_uri|ha_queues|delay_auth_decision)$"
    r"|DEFAULT\.(worker|node_staging_uri|image_cache_|metadata_encryption_key|transport_url)": "not needed",
    "": "a gateway has no such setting, or it belongs to something that is not carried over or not in use",
}


def translate_config(files: Sequence[Path], *, with_keystone: bool = True) -> Carried:
    """Translate the Glance configuration in `files` into a gateway's settings and a report. Raises ConfigError.

    Without `with_keystone`, Glance's service account in Keystone is not carried over.
    """
    options = Options(files)
    carried = Carried()
    apply_pipeline(options, carried)
    access.translate_keystone(options, carried, with_account=with_keystone)
    for part in (
        access.translate_policy,
        access.check_schema,
        translate_stores,
        _translate_api,
        _translate_limits,
        _translate_quotas,
        _translate_imports,
        _translate_plugins,
        _translate_notifications,
    ):
        part(options, carried)
    _translate_key_manager(options, carried, has_keystone=not with_keystone or "auth" in carried.values)
    access.check_fixed_options(options, carried)
    carried.to_do += [f"check this: {text}" for text in dict.fromkeys(options.files.guesses)]
    carried.to_do += [f"if Glance is started with {file}, add it with --from-glance" for file in options.files.unread()]
    carried.read = options.files.read
    unused = [assignment for assignment in options.assignments if not assignment.is_used]
    for pattern, reason in _REASONS.items():
        for assignment in unused:
            if re.match(pattern, f"{assignment.section}.{assignment.name}"):
                carried.left_out.setdefault(f"[{assignment.section}] {assignment.name}", reason)
    return carried


def _translate_api(options: Options, carried: Carried) -> None:
    main = options.section("DEFAULT")
    cors = options.section("cors")
    shown = [main.flag("show_image_direct_url"), main.flag("show_multiple_locations")]
    tls = {"tls_cert": carried.copy("images-cert.pem", main, "cert_file")}
    if tls["tls_cert"]:
        tls["tls_key"] = carried.copy("images-key.pem", main, "key_file")
    elif main.text("cert_file"):
        carried.report_problem(main, "cert_file", f"{MISSING}, so the gateway can't use it: copy it there")
    carried.set(
        "images",
        public_url=main.text("public_endpoint"),
        show_locations=any(shown) or None,
        list_new="here",
        v1=main.flag("enable_v1_api"),
        **tls,
    )
    carried.set(
        "cors",
        allowed_origin=cors.items("allowed_origin", lambda origin: origin.rstrip("/")),
        allow_credentials=cors.flag("allow_credentials"),
        max_age=cors.number("max_age"),
        **{name: cors.items(name) for name in ("expose_headers", "allow_methods", "allow_headers")},
    )
    if main.flag("delayed_delete"):
        carried.set("deletion", delay_h=(main.number("scrub_time") or 0) / 3600)


def _translate_limits(options: Options, carried: Carried) -> None:
    main = options.section("DEFAULT")
    formats = options.section("image_format")
    for key, item in (("properties_max", "property"), ("tags_max", "tag"), ("members_max", "member")):
        if (quota := main.number(f"image_{item}_quota")) is not None:
            nearest = WIDE_ITEMS_MAX if quota < 0 else max(1, min(quota, WIDE_ITEMS_MAX))
            carried.set("limits", **{key: nearest})
            if nearest != quota:
                note = carried.leave_out if quota else carried.report_problem  # 0 forbids them
                note(main, f"image_{item}_quota", f"the nearest possible value is {nearest}")
    carried.set(
        "limits",
        image_max_bytes=main.number("image_size_cap") or 1 << 40,
        page_images_default=main.number("limit_param_default"),
        page_images_max=main.number("api_limit_max"),
        data_cache_max_bytes=main.number("image_cache_max_size") or None,
    )
    carried.set("images", **{name: formats.items(name) or None for name in ("disk_formats", "container_formats")})
    if formats.flag("require_image_format_match") is False:
        carried.set("inspection", allow_mismatch=True)


def _mebibytes(text: str) -> int:
    """Convert a Glance size such as "500GB" to whole MiB, rounding up. Raises ValueError."""
    if (match := re.fullmatch(r"(\d+)(?:([KMGT]?)B)?", text)) is None:
        raise ValueError
    size_bytes = int(match[1]) << (10 * " KMGT".index(match[2] or " "))
    return (size_bytes + MIB - 1) // MIB


def _translate_quotas(options: Options, carried: Carried) -> None:
    main = options.section("DEFAULT")
    if main.flag("use_keystone_limits"):
        limits = options.section("oslo_limit")
        region = limits.text("endpoint_region_name") or limits.text("region_name")
        carried.set("quotas", keystone=True, keystone_region=region)
        carried.to_do.append("give the user of [auth.keystone] the role reader for the whole system, for the limits")
    else:
        carried.set("quotas", image_size_total=main.parsed("user_storage_quota", _mebibytes, "like 500GB") or None)


def _supported_items(
    section: Section, option: str, known: Sequence[str], note: Callable[..., None]
) -> list[str] | None:
    """Return the items of a list option that are in `known`, and report each other item through `note`. Return None if
    the option is unset.
    """
    if (items := section.items(option)) is None:
        return None
    for item in items:
        if item not in known:
            note(section, f"{option}: {item}", f"a gateway has only {', '.join(known)}")
    return [item for item in items if item in known]


def _translate_imports(options: Options, carried: Carried) -> None:
    main = options.section("DEFAULT")
    methods = _supported_items(main, "enabled_import_methods", METHODS, carried.leave_out)
    if main.flag("enable_image_import") is False:
        methods = []
    web = options.section("import_filtering_opts")
    schemes = _supported_items(web, "allowed_schemes", ("http", "https"), carried.leave_out)
    ports = web.items("allowed_ports", int)
    if not schemes and web.items("allowed_schemes"):  # an empty list would allow all
        methods = [method for method in (METHODS if methods is None else methods) if method != WEB_DOWNLOAD]
    carried.set("import", methods=methods)
    # Glance checks a port only if the URL names it, and ignores a deny list if the matching allow list is set.
    hosts = web.items("allowed_hosts")
    carried.set(
        "import.web_download",
        allowed_schemes=schemes,
        allowed_hosts=hosts,
        allowed_ports=sorted({*ports, 80, 443}) if ports else ports,
        disallowed_schemes=web.items("disallowed_schemes") if schemes == [] else None,
        disallowed_hosts=None if hosts else web.items("disallowed_hosts"),
        disallowed_ports=web.items("disallowed_ports", int) if ports == [] else None,
    )
    if hosts:
        carried.to_do.append("if allowed_hosts has internal hosts, add them to import.web_download.allow_internal")


def _translate_plugins(options: Options, carried: Carried) -> None:
    plugins = (
        _supported_items(options.section("image_import_opts"), "image_import_plugins", _PLUGINS, carried.report_problem)
        or ()
    )
    if "image_decompression" in plugins:
        carried.set("import", unpack=True)
    if "image_conversion" in plugins:
        carried.set("import", convert_to=options.section("image_conversion").text("output_format") or "raw")
    if "inject_image_metadata" in plugins:
        section = options.section("inject_metadata_properties")
        inject = {name.strip("'\""): value.strip("'\"") for name, value in section.pairs("inject").items()}
        carried.set("import", inject=inject or None, inject_ignore_roles=section.items("ignore_user_roles"))


def _translate_key_manager(options: Options, carried: Carried, *, has_keystone: bool) -> None:
    manager = options.section("key_manager")
    barbican = options.section("barbican")
    backend = manager.text("backend") or manager.text("api_class")
    if backend is None and not any(option.section in ("barbican", "key_manager") for option in options.assignments):
        return
    if "barbican" not in (backend or "barbican").lower() or not has_keystone:
        carried.report_problem(
            manager,
            "backend",
            "signed images are refused and encryption keys are not deleted: use Barbican with Keystone",
        )
        return
    url = barbican.text("barbican_endpoint")
    carried.set("key_manager", url=url, ca_file=carried.copy("barbican-ca.pem", barbican, "verify_ssl_path"))
    if url is None:
        interface = barbican.text("barbican_endpoint_type") or "public"
        carried.set("key_manager", interface=interface, region=barbican.text("barbican_region_name"))
        carried.to_do.append("remove [key_manager] if Keystone's service catalogue has no Barbican")


def _translate_notifications(options: Options, carried: Carried) -> None:
    main = options.section("DEFAULT")
    rabbit = options.section("oslo_messaging_rabbit")
    section = options.section("oslo_messaging_notifications")
    drivers = {*section.repeated("driver")} - {"noop", ""}
    for driver in sorted(drivers - {"messaging", "messagingv2"}):
        carried.leave_out(section, f"driver: {driver}", "notifications go to RabbitMQ only")
    if not drivers & {"messaging", "messagingv2"}:
        return
    url = section.secret("transport_url") or main.secret("transport_url") or ""
    if not url.startswith(("rabbit://", "kombu://")):
        carried.leave_out(section, "transport_url", "notifications go to RabbitMQ only, which a URL must name")
        return
    query = url.partition("?")[2]
    if "@" not in query:  # otherwise the "?" is part of a password
        options.override("oslo_messaging_rabbit", dict(parse_qsl(query)), options.files.read[-1])
        url = url.partition("?")[0]
    if is_tls := rabbit.flag("ssl"):
        url = _with_ports(url)
        carried.to_do.append("check that RabbitMQ's certificate names the hosts of the URL: a gateway verifies it")
    for option, key in OSLO_OPTIONS.items():
        if not key.endswith("_file"):
            value = rabbit.number(option) if "quorum_" in key else rabbit.flag(option)
            carried.set("notifications", **{key: value})
        elif is_tls and (key != "key_file" or "cert_file" in carried.values["notifications"]):
            carried.set("notifications", **{key: carried.copy(f"rabbit-{key[:-5]}.pem", rabbit, option)})
    carried.set(
        "notifications",
        transport_url_file=carried.add_file("transport-url", url),
        exchange=main.text("control_exchange"),
        topics=section.items("topics"),
        publisher_id=main.text("default_publisher_id"),
        disabled=main.items("disabled_notifications"),
    )


def _with_ports(url: str) -> str:
    """Add the port 5672 to each host of a transport URL that has no port. With TLS, oslo.messaging still defaults to
    5672, but a gateway to 5671.
    """
    scheme, _, rest = url.partition("://")
    hosts, slash, vhost = rest.partition("/")
    entries = [host if re.search(r":\d+$", host) else f"{host}:5672" for host in hosts.split(",") if host]
    return f"{scheme}://{','.join(entries)}{slash}{vhost}"
