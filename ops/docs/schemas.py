"""Generates the object schemas of the OpenAPI documents from Python types: `python -m ops.docs.schemas`.

The command rewrites the schemas that `TYPES` names, and leaves the rest of the file as it was written. The result is
committed, so that a peer only serves a file. `make check` fails while that file is outdated.
"""

import json
import re
import sys
from collections.abc import Mapping, Sequence
from typing import Annotated, Any

from chaos.checkout import ROOT
from ops.docs.json_schema import Converter, Node
from raftreg.api import (
    bulk,
    changes,
    deletions,
    distribution,
    heartbeats,
    images,
    imports,
    joins,
    leader,
    level,
    metadefs,
    projects,
    receipts,
    relay,
    restrictions,
    retirement,
    rules,
    servers,
    voters,
    zones,
)
from raftreg.credentials.callers import UsedCertificate
from raftreg.model import findings, public_images
from raftreg.model.api_schema import Schema
from raftreg.model.status import (
    ArchiveStatus,
    DigestStatus,
    LinkStatus,
    PeerStatus,
    ScrubStatus,
)
from raftreg.protocol import feed_messages, zone_report
from raftreg.protocol.receipts import Rollback
from raftreg.service.workers import WorkersStatus
from raftreg.state import schema
from zonegw.gateway import status as gateway_status
from zonegw.group.status import GroupDocument

FILE = ROOT / "raftreg" / "api" / "openapi.json"
MARK = "Generated from a Python type by ops/docs/schemas.py."
"""The `$comment` of each generated schema."""

_COLUMNS_MAX = 120
_SCHEMAS = re.compile(r'(?ms)^    "schemas": \{\n(.*?)\n    \}')
_BETWEEN_SCHEMAS = re.compile(r',\n(?=      ")')
_CLOSED = Schema(additionalProperties=False)
"""Marks a record in which the validators of commands refuse unknown fields."""

TYPES: Mapping[str, Any] = {
    # Enumerations.
    "ImageStatus": schema.ImageStatus,
    "LocationStatus": schema.LocationStatus,
    "MemberStatus": schema.MemberStatus,
    "PredecessorVerdict": public_images.Verdict,
    "Visibility": schema.Visibility,
    # Images.
    "Act": schema.Act,
    "Actor": schema.Actor,
    "Attributes": schema.NewAttributes,
    "BackupOf": Annotated[schema.BackupOf, _CLOSED],
    "Batch": images.BatchBody,
    "Deleted": schema.ImageRemoved,
    "Image": schema.Image,
    "ImageCreate": images.CreateBody,
    "ImageReference": schema.ImageRef,
    "ImageUpdate": images.UpdateBody,
    "ImportStep": schema.ImportStep,
    "ImportsRequest": imports.ImportsBody,
    # Requests share this schema with responses, and may omit the other fields.
    "Location": Annotated[schema.Location, Schema(required=["zone", "store", "key"])],
    "Member": schema.Member,
    "MemberChange": Annotated[schema.MemberChange, _CLOSED],
    "UnfinishedImport": schema.UnfinishedImport,
    "Written": schema.ImageWritten,
    # Copies of image data.
    "ConfirmRequest": deletions.ConfirmationBody,
    "Confirmed": schema.DeletionsConfirmed,
    "CopyOffered": schema.CopyOffered,
    "CopyReference": Annotated[schema.CopyRef, _CLOSED],
    "CopyStanding": schema.CopyStanding,
    "DataKeysRequest": deletions.DataKeysBody,
    "DataOwner": schema.DataOwner,
    "Distribution": schema.DistributionReport,
    "Fate": schema.DeletionStatus,
    "FatesRequest": deletions.StatusesBody,
    "Holdings": public_images.Holdings,
    "HoldingsRequest": distribution.HoldingsBody,
    "ImageDistribution": schema.ImageDistribution,
    "OfferRequest": deletions.OfferBody,
    "Place": schema.Place,
    "PlacesRequest": servers.PlacesBody,
    "PrefetchedRequest": distribution.PrefetchedBody,
    "Replication": schema.Replication,
    "Rule": Annotated[schema.Rule, _CLOSED],
    "RuleRequest": rules.RuleBody,
    "RuleWritten": schema.RuleSet,
    "Rules": schema.RulesReport,
    "SomeZones": schema.SomeZones,
    "StandingsRequest": deletions.StandingsBody,
    # Servers.
    "Doubts": Annotated[schema.Doubts, _CLOSED],
    "DoubtsRequest": servers.DoubtsBody,
    "DoubtsSet": schema.DoubtsSet,
    "DrillRecorded": schema.DrillRecorded,
    "DrillRequest": servers.DrillBody,
    "Finding": Annotated[findings.Finding, _CLOSED],
    "FindingsRequest": servers.FindingsBody,
    "ForgetRequest": servers.ServersBody,
    "Server": schema.ServerReport,
    "ServerBackup": schema.ServerBackup,
    "ServerDrill": schema.ServerDrill,
    "ServerRef": Annotated[schema.ServerRef, _CLOSED],
    "ServerSums": schema.ServerSums,
    "ServersForgotten": schema.ServersForgotten,
    "ZoneServers": schema.ZoneServers,
    # Projects and metadata definitions.
    "Metadef": schema.Metadef,
    "MetadefRequest": metadefs.MetadefBody,
    "MetadefWritten": schema.MetadefSet,
    "Project": schema.Project,
    "QuotaRequest": projects.QuotaBody,
    "QuotaWritten": schema.QuotaSet,
    # Zones.
    "GatewayRequest": zones.GatewayBody,
    "HeartbeatRequest": heartbeats.HeartbeatBody,
    "HeartbeatSummary": relay.Summary,
    "RecoveryRequest": restrictions.RecoveryBody,
    "RestrictionRequest": restrictions.RestrictionBody,
    "RetirementReport": schema.RetirementReport,
    "RetirementRequest": retirement.RetirementBody,
    "Zone": schema.Zone,
    "ZoneReport": zone_report.ZoneReport,
    "ZoneRequest": zones.ZoneBody,
    "ZoneRestricted": schema.ZoneRestricted,
    "ZoneRetiring": schema.ZoneRetiring,
    "ZoneWritten": schema.ZoneWritten,
    # Numbers and sessions.
    "AllocatedIds": schema.IdsAllocated,
    "Block": schema.Block,
    "BlockRequest": zones.BlockBody,
    "GrantedBlock": schema.BlockGranted,
    "IdsRequest": zones.IdsBody,
    "SealRequest": zones.SealBody,
    "SealedBlocks": schema.BlocksSealed,
    "Session": schema.Session,
    "SessionOperation": zones.OperationBody,
    "SessionOperations": zones.OperationsBody,
    "SessionRequest": zones.SessionBody,
    "SessionState": schema.SessionOpened,
    # The changefeed.
    "CompactRequest": changes.CompactBody,
    "Compacted": schema.ChangesCompacted,
    "FeedGone": feed_messages.ImageGone,
    "FeedHeartbeat": feed_messages.Heartbeat,
    "FeedOwn": feed_messages.OwnRun,
    "SelectionRequest": bulk.SelectionBody,
    "ZoneFilter": changes.ZoneBody,
    # The status of a peer.
    "Archive": ArchiveStatus,
    "DigestState": DigestStatus,
    "Link": LinkStatus,
    "ScrubProgress": ScrubStatus,
    "Status": PeerStatus,
    # The cluster.
    "Invitation": joins.JoinBody,
    "HoldRequest": level.HoldBody,
    "ScheduleRequest": level.ScheduleBody,
    "RaiseRequest": level.RaiseBody,
    "ReceiptsRequest": receipts.ReceiptsBody,
    "ReceiptsExamined": receipts.ReceiptsExamined,
    "Rollback": Rollback,
    "Revocation": Annotated[schema.Revocation, _CLOSED],
    "UsedCertificate": UsedCertificate,
    "Revoked": schema.CertificatesRevoked,
    "TransferRequest": leader.TransferBody,
    "VoterMove": voters.MoveBody,
    "VoterRequest": voters.AddBody,
}
"""The type behind each generated schema, by the schema's name: a TypedDict, a msgspec Struct, a dataclass or a Literal.

A Literal has no docstring at run time, so its description is written in the document.
"""

GATEWAY_FILE = ROOT / "zonegw" / "api" / "openapi.json"
_IN_EVERY_RELEASE = """
zone gateway state staleness_s feed_position queue_depth queue_oldest_s parked quarantined images_lacking_data
storage_full disk_free_bytes tasks_failed ids_low ids_on_hand runway_s block session sessions_lost began_empty
reoffers errors cache_pinned_bytes unseen_images deletions_to_confirm deleted_images_kept
""".split()  # noqa: SIM905


class _GatewayStatus(gateway_status.StatusDocument, GroupDocument, WorkersStatus):
    """The state of a gateway and its zone."""


GATEWAY_TYPES: Mapping[str, Any] = {"Status": Annotated[_GatewayStatus, Schema(required=_IN_EVERY_RELEASE)]}
"""The generated schemas of the gateway's document. Glance defines most of the others."""


def regenerate(text: str, types: Mapping[str, Any] = TYPES) -> str:
    """Return the text of an OpenAPI document in which the schemas of `types` are current.

    Existing schemas keep their positions, and new ones are appended. Generated schemas that `types` lacks are removed.
    """
    section = _SCHEMAS.search(text)
    if section is None:
        raise ValueError("the OpenAPI document has no `schemas` at an indentation of four spaces")
    schemas: dict[str, Node] = json.loads(text)["components"]["schemas"]
    entries = dict(zip(schemas, _BETWEEN_SCHEMAS.split(section[1]), strict=True))
    written = {name: node for name, node in schemas.items() if name not in types and node.get("$comment") != MARK}
    converter = Converter(types, written)
    for name in types:
        generated = {"$comment": MARK} | converter.component(name)
        if "enum" in generated:
            generated["description"] = schemas.get(name, {}).get("description", "")
        entries[name] = _formatted(generated, "      ", f'"{name}": ')
    kept = ",\n".join(entry for name, entry in entries.items() if name in types or name in written)
    return text[: section.start(1)] + kept + text[section.end(1) :]


def _formatted(value: object, indent: str, label: str = "") -> str:
    """Format a JSON value after its `label`: on one line if that fits, and otherwise with one line for each item."""
    line = indent + label + json.dumps(value, ensure_ascii=False)
    if len(line) < _COLUMNS_MAX or not isinstance(value, dict | list):
        return line
    if isinstance(value, list):
        items = ",\n".join(_formatted(item, f"{indent}  ") for item in value)
        return f"{indent}{label}[\n{items}\n{indent}]"
    items = ",\n".join(_formatted(item, f"{indent}  ", f'"{key}": ') for key, item in value.items())
    return f"{indent}{label}{{\n{items}\n{indent}}}"


def main(arguments: Sequence[str]) -> int:
    """Update both documents. With `--check`, change nothing, and return 1 if one is outdated."""
    outdated = []
    for file, types in ((FILE, TYPES), (GATEWAY_FILE, GATEWAY_TYPES)):
        text = file.read_text(encoding="utf-8")
        generated = regenerate(text, types)
        if "--check" not in arguments:
            file.write_text(generated, encoding="utf-8")
        elif generated != text:
            outdated.append(f"{file.relative_to(ROOT)} is outdated")
    print("\n".join(outdated) or "the OpenAPI documents fit the types")
    return 1 if outdated else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
