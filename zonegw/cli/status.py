"""`zonegw status`: shows the state of a running gateway."""

import argparse
import http.client
import json
import ssl
import sys
import urllib.error
import urllib.request
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from raftreg.service.capacity import forecast
from raftreg.service.causes import cause_of
from raftreg.service.command_line.parsers import FAILED, Commands
from raftreg.service.command_line.results import add_check, report_check
from raftreg.service.human_values import counted
from raftreg.service.printing import PlainTable
from raftreg.service.wait_reason import wait_reason
from raftreg.wan import blocking
from zonegw.cli.connection import (
    add_directory,
    add_verb,
    call_gateway,
    format_time,
    load_addresses,
    local_images_ca,
    show,
)
from zonegw.config.addresses import Addresses
from zonegw.database import zone_end
from zonegw.records import BeganEmpty

STATUS_TIMEOUT_S = 5
_NAMED_MAX = 10


def add(commands: Commands, summary: str) -> None:
    parser = add_verb(commands, "status", summary, _status)
    add_directory(parser)
    parser.add_argument("--endpoint", help="URL or HOST:PORT of the gateway, instead of --config")
    add_check(parser)


def _own_certificate(chosen: Addresses) -> ssl.SSLContext | None:
    """Return a TLS client context that trusts the Images API's own certificate, or None if the API has no TLS.

    The host name is not checked, because the certificate need not name the listen address.
    """
    if chosen.tls_cert is None:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(chosen.tls_cert)
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def _known_authorities(arguments: argparse.Namespace) -> ssl.SSLContext:
    """Return a TLS client context that trusts the system's authorities, and the CA of this machine's gateway."""
    context = ssl.create_default_context()
    if ca := local_images_ca(arguments):
        context.load_verify_locations(cadata=ca)
    return context


def _fetch_status(arguments: argparse.Namespace, endpoint: str, chosen: Addresses | None) -> Any:
    """Return the status document from the gateway's `endpoint`. `chosen` is where a local gateway listens.

    The operator socket is used if the gateway's certificate has expired, or is not the one in its configuration.
    """
    if "://" not in endpoint:
        return _fetch_with_either_scheme(arguments, endpoint)
    context = _own_certificate(chosen) if chosen else _known_authorities(arguments)
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}), blocking.Handler(context))
    try:
        with direct.open(f"{endpoint.rstrip('/')}/zonegw/v1/status", timeout=STATUS_TIMEOUT_S) as response:
            return json.load(response)
    except urllib.error.URLError as error:
        if chosen and isinstance(error.reason, ssl.SSLCertVerificationError):
            with suppress(RuntimeError):
                return call_gateway(arguments, "GET", "/status")
        raise


def _fetch_with_either_scheme(arguments: argparse.Namespace, address: str) -> Any:
    """Return the status document from HOST:PORT, over HTTPS if that port has TLS, and otherwise over HTTP."""
    if urlsplit(f"//{address}").port is None:
        raise ValueError(f"it has no port, as in {address}:9292")
    try:
        return _fetch_status(arguments, f"https://{address}", None)
    except urllib.error.URLError as error:
        if not isinstance(error.reason, ssl.SSLError) or isinstance(error.reason, ssl.SSLCertVerificationError):
            raise
    return _fetch_status(arguments, f"http://{address}", None)


def _status(arguments: argparse.Namespace) -> int:
    chosen = None if arguments.endpoint else load_addresses(arguments)
    endpoint = chosen.url if chosen else arguments.endpoint
    try:
        document = _fetch_status(arguments, endpoint, chosen)
        table = _status_table(document)
    except (KeyError, TypeError):
        print(f"zonegw: {endpoint} responds, but not as a gateway", file=sys.stderr)
        return FAILED
    except urllib.error.HTTPError as error:
        error.close()
        message = f"zonegw: {endpoint} returned HTTP {error.code} ({error.reason})"
        if error.code in (401, 403):
            message += ": run this command on the gateway's machine, or set --endpoint to its monitoring.listen address"
        print(message, file=sys.stderr)
        return FAILED
    except (urllib.error.URLError, http.client.HTTPException, ValueError, TimeoutError) as error:
        reason = getattr(error, "reason", error)
        cause = cause_of(reason) if isinstance(reason, Exception) else reason
        if chosen and (waits_for := wait_reason(chosen.data_dir)):
            cause = f"it waits for its group: {waits_for}"
        elif isinstance(reason, ConnectionRefusedError):
            cause = f"{cause}; if the gateway is not running, start it with `zonegw serve --config FILE`"
        elif isinstance(reason, ssl.SSLCertVerificationError) and not chosen:
            cause = f"certificate refused ({reason.verify_message}); name the file of its CA in $SSL_CERT_FILE"
        print(f"zonegw: {endpoint} does not respond: {cause}", file=sys.stderr)
        return FAILED
    if chosen and "public_images_held" in document:
        with suppress(RuntimeError):  # only the operator socket names images
            document["public_images"] = call_gateway(arguments, "GET", "/public-images")
            _add_public_images(table, document["public_images"])
    show(arguments, document, table)
    return report_check("zonegw", _findings(document) if arguments.check else [])


def _findings(document: dict[str, Any]) -> list[str]:
    """Return what needs an operator's attention in a gateway's status. Work that is under way doesn't."""
    found = [f"error: {name}" for name in document["errors"]]
    if document["state"] == "degraded":
        found.insert(0, "the registry is unreachable")
    for field, noun in (("parked", "parked write"), ("quarantined", "quarantined record")):
        if document[field]:
            found.append(counted(document[field], noun))
    if document["ids_low"]:
        found.append("few image numbers are left")
    if (group := document.get("group")) and group["voters_connected"] < group["voters"]:
        found.append(f"only {group['voters_connected']} of the group's {group['voters']} voters are connected")
    return found


def _add_public_images(table: PlainTable, details: dict[str, Any]) -> None:
    for image in details["lacking"][:_NAMED_MAX]:
        table.add_row("lacks public image", f"{image['name']} ({image['image']}): {image['detail']}")
    for image in details["predecessors"][:_NAMED_MAX]:
        table.add_row("predecessor", f"{image['name']} ({image['image']}) {image['detail']}")
    for image in details["withdrawn"][:_NAMED_MAX]:
        table.add_row("withdrawn here", f"{image['name']} ({image['image']})")
    for name in details["equal_names"][:_NAMED_MAX]:
        table.add_row("equal names", f"{name}: several public images have this name; rename all but one")
    if max(map(len, details.values())) > _NAMED_MAX:
        table.add_row("", "--json lists the remaining images")


def _status_table(document: dict[str, Any]) -> PlainTable:
    table = PlainTable(title=f"gateway {document['gateway']} of zone {document['zone']}", show_header=False)
    block = document["block"]
    numbers_left = _with_duration(str(document["ids_on_hand"]), "enough for", document["runway_s"])
    if document["ids_low"]:
        numbers_left += ", few"
    rows = {
        "state": document["state"],
        **_group_rows(document),
        "staleness": _seconds(document["staleness_s"]),
        "pending writes": _with_duration(str(document["queue_depth"]), "oldest", document["queue_oldest_s"]),
        **_link_rows(document),
        "parked writes": str(document["parked"]),
        "quarantined records": str(document["quarantined"]),
        "image numbers left": numbers_left,
        "block": f"{block['first']} to {block['last']}, next {block['next']}" if block else "none",
        "feed position": document["feed_position"],
        "catalogue": f"{document['catalogue_images']} images",
    }
    if document.get("restricted_to") is not None:
        rows["restricted to"] = ", ".join(document["restricted_to"]) or "no project"
        rows["stored images outside the catalogue"] = str(document["unseen_images"])
    if document.get("learnt_projects") is not None:
        rows["learnt projects"] = str(document["learnt_projects"])
    if copy := document.get("bulk_copy"):
        rows["bulk copy"] = f"{copy['percent']}% of {copy['images']} images"
    if first := document.get("full_first"):
        rows["full"] = forecast.format_forecast(first, document["full_in_s"])
    rows |= {
        "copies lacking data": str(document["images_lacking_data"]),
        **_public_images(document),
        "signatures": _signatures(document),
        **_empty_start(document["began_empty"]),
        "sessions lost": str(len(document["sessions_lost"])),
        "writes sent again": str(sum(reoffer["writes"] for reoffer in document["reoffers"])),
        **{f"space not freed: store {name}": text for name, text in document.get("space_kept", {}).items()},
        **{f"error: {name}": text for name, text in document["errors"].items()},
    }
    for name, value in rows.items():
        table.add_row(name, value)
    return table


def _signatures(document: dict[str, Any]) -> str:
    if document.get("verifies_signatures"):
        return "verified at upload and import"
    return "refused unless Keystone lists one Barbican: no [key_manager] is set"


def _link_rows(document: dict[str, Any]) -> dict[str, str]:
    rows = {}
    if document["queue_depth"] and "drain_estimate_s" in document:
        estimate_s = document["drain_estimate_s"]
        rows["time to drain"] = "unknown until the queue shrinks" if estimate_s is None else _seconds(estimate_s)
    if document.get("link_round_trip_s") is not None:
        rows["link round trip"] = f"{document['link_round_trip_s'] * 1000:.0f} ms"
    if document.get("link_sent_bytes_per_s") is not None:
        sent = _bit_rate(document["link_sent_bytes_per_s"])
        received = _bit_rate(document["link_received_bytes_per_s"])
        rows["link throughput"] = f"{sent} sent, {received} received, without heartbeats"
    return rows


def _bit_rate(bytes_per_s: float) -> str:
    kbit_per_s = bytes_per_s * 8 / 1000
    if kbit_per_s < 1:
        return "< 1 kbit/s"
    return f"{kbit_per_s:.0f} kbit/s" if kbit_per_s < 1000 else f"{kbit_per_s / 1000:.1f} Mbit/s"


def _public_images(document: dict[str, Any]) -> dict[str, str]:
    held = document.get("public_images_held")
    lacking = document.get("public_images_lacking")
    warning = f", {lacking} can't boot during a partition" if lacking else ""
    return {} if held is None else {"public images": f"{held} held{warning}"}


def _group_rows(document: dict[str, Any]) -> dict[str, str]:
    group = document.get("group")
    missing = document.get("copies_missing")
    if group is None:
        return {}
    return {
        "peer": f"{group['name']} ({group['role']}); leader: {group['leader'] or 'none'}",
        "voters connected": f"{group['voters_connected']} of {group['voters']}",
        "missing copies": "unknown" if missing is None else str(missing),
    }


def _empty_start(row: BeganEmpty | None) -> dict[str, str]:
    return {} if row is None else {"began empty": f"{format_time(row['at_us'])}: {zone_end.empty_start_message(row)}"}


def _with_duration(value: str, label: str, seconds: float | None) -> str:
    """Format `value` as "VALUE (LABEL DURATION)", or return it unchanged if `seconds` is None."""
    return value if seconds is None else f"{value} ({label} {_seconds(seconds)})"


def _seconds(value: float | None) -> str:
    if value is None:
        return "unknown"
    if value < 120:
        return f"{value:.1f} s"
    return f"{value / 60:.0f} min" if value < 7200 else f"{value / 3600:.1f} h"
