"""Digest and invariants of a whole state. All functions are read-only; those that read all rows are slow."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, get_args

from raftreg.state import key_shares
from raftreg.state.copies import holdings, replication
from raftreg.state.encoding.image_rows import unpack_image
from raftreg.state.encoding.indexes import PREFIXES, compact_keys
from raftreg.state.encoding.tables import (
    BLOCKS,
    CHANGES,
    DIGEST_MODULUS,
    DIGESTED,
    ENDED_HISTORIES,
    EPOCHS,
    GATEWAYS,
    HISTORIES,
    IMAGES,
    IMPORTS,
    KEYS,
    KEYS_BY_AGE,
    METADEFS,
    MIGRATION,
    PROJECTS,
    RESULTS,
    SESSIONS,
    TOMBSTONES,
    UUIDS,
    ZONES,
    Head,
    View,
    block_key,
    gateway_key,
    head_hash,
    import_key,
    metadef_key,
    prefix_end,
    project_key,
    read_head,
    result_key,
    row_hash,
    session_key,
    u64,
    unpack,
    uuid_key,
    zone_key,
)
from raftreg.state.history import archived, image_history, kept_acts
from raftreg.state.images.projects import charged_copies, check_exemptions
from raftreg.state.limits import BLOCKS_PER_SESSION_MAX, SESSIONS_PER_GATEWAY_MAX
from raftreg.state.queries import retired_zones
from raftreg.state.schema import ActKind, IdempotencyRow, Image, Session, Tombstone
from raftreg.state.servers import changes as servers
from raftreg.state.validators.definitions import METADEFS_MAX
from raftreg.state.zones import revocations
from raftreg.state.zones.sessions import window


def digest(view: View) -> str:
    """Return the state's stored digest, a hash that apply keeps up to date. It is equal on all peers at the same
    applied index.
    """
    head = read_head(view)
    return _hex(head.rows_digest, head)


def recompute_digest(view: View) -> str:
    """Compute the state's digest from the stored rows. It differs from `digest` if a row of the `DIGESTED` tables is
    corrupt.
    """
    total = sum(row_hash(key, value) for key, value in view.scan(b"\x00", b"\xff") if key[0] in DIGESTED)
    return _hex(total, read_head(view))


def _hex(rows_digest: int, head: Head) -> str:
    return f"{(rows_digest + head_hash(head)) % DIGEST_MODULUS:032x}"


def validate_state(view: View) -> None:
    """Check all invariants between rows, indexes, counters and digest. Raises AssertionError with the violation."""
    head = read_head(view)
    images, tombstones = _check_images(view)
    _check_counters(view, head, images, tombstones)
    _check_projects(view, images)
    check_exemptions(view, images)
    _check_imports(view, images, tombstones)
    _check_changes(view, head)
    _check_histories(view, head, images, tombstones)
    _check_numbers(view, head, [*images, *tombstones])
    _check_zones(view)
    _check_retirements(view, images)
    _check_epochs(view, head)
    _check_sessions(view)
    _check_keys(view)
    _check_metadefs(view, head)
    replication.check_rows(view, images)
    servers.check_rows(view)
    holdings.check_rows(view)
    revocations.check_rows(view)
    archived.check_rows(view, ((row["number"], row["uuid"]) for row in (*images, *tombstones)))
    assert (view.get(MIGRATION) is not None) == bool(head.raising), (
        "the position of a migration exists without a migration, or is missing"
    )
    assert digest(view) == recompute_digest(view), "the digest in the head does not match the rows"


def rows(view: View, prefix: bytes) -> Iterator[tuple[bytes, Any]]:
    """Yield the rows of a table: the key without its prefix, and the decoded value."""
    for key, value in view.scan(prefix, prefix_end(prefix)):
        yield key[len(prefix) :], unpack_image(value) if prefix == IMAGES else unpack(value)


def _keys(view: View, prefix: bytes) -> set[bytes]:
    return {key for key, _ in view.scan(prefix, prefix_end(prefix))}


def _check_images(view: View) -> tuple[list[Image], list[Tombstone]]:
    images: list[Image] = [image for _, image in rows(view, IMAGES)]
    tombstones: list[Tombstone] = [tombstone for _, tombstone in rows(view, TOMBSTONES)]
    for prefix, table in ((IMAGES, images), (TOMBSTONES, tombstones)):
        assert [key for key, _ in rows(view, prefix)] == [u64(row["number"]) for row in table], (
            f"table {prefix!r} has rows under wrong keys"
        )
    numbers = {row["number"] for row in (*images, *tombstones)}
    assert len(numbers) == len(images) + len(tombstones), "a number is both an image's and a tombstone's"
    uuids = {uuid_key(row["uuid"]): u64(row["number"]) for row in (*images, *tombstones)}
    assert uuids == dict(view.scan(UUIDS, prefix_end(UUIDS))), "the UUID index does not match images and tombstones"
    _check_indexes(view, images)
    for image in images:
        versions = image["attribute_versions"].values()
        assert all(1 < version <= image["version"] for version in versions), (
            f"attribute versions of {image['number']} are out of range"
        )
        assert image.get("epoch_version", 0) < image["version"], f"epoch version of {image['number']} is too high"
        zones = [location["zone"] for location in image["locations"] if "prefetched" in location]
        assert len(set(zones)) == len(zones), f"image {image['number']} has two prefetched copies in one zone"
    return images, tombstones


def _check_indexes(view: View, images: list[Image]) -> None:
    stored = {key for key, _ in view.scan(PREFIXES[:1], prefix_end(PREFIXES[-1:]))}
    wanted = {key for image in images for key in compact_keys(image)}
    assert stored == wanted, "the listing indexes do not match the images"


def _check_counters(view: View, head: Head, images: list[Image], tombstones: list[Tombstone]) -> None:
    counted = {
        "images": len(images),
        "tombstones": len(tombstones),
        "changes": len(_keys(view, CHANGES)),
        "keys": len(_keys(view, KEYS)),
        "zones": len(_keys(view, ZONES)),
        "gateways": len(_keys(view, GATEWAYS)),
        "sessions": len(_keys(view, SESSIONS)),
        "blocks": len(_keys(view, BLOCKS)),
        "projects": len(_keys(view, PROJECTS)),
    }
    for name, count in counted.items():
        assert getattr(head, name) == count, f"counter {name} is {getattr(head, name)}, there are {count} rows"
    for row in (*images, *tombstones):
        assert row["revision"] <= head.revision, f"image {row['number']} has a revision above the current one"


def _check_imports(view: View, images: list[Image], tombstones: list[Tombstone]) -> None:
    unfinished = {IMPORTS + key: number for key, number in rows(view, IMPORTS)}
    for row in (*images, *tombstones):
        for zone in row.get("imported", ()):
            assert unfinished.pop(import_key(zone, row["uuid"]), None) == row["number"], (
                f"the unfinished import of {row['number']} is not indexed"
            )
    assert set(unfinished.values()) <= {row["number"] for row in tombstones}, "an unfinished import has no image"


def _check_projects(view: View, images: list[Image]) -> None:
    owned: dict[str, list[int]] = {}
    for image in images:
        if image["owner"] is not None:
            held = charged_copies(image)
            sums = owned.setdefault(image["owner"], [0, 0])
            sums[0] += 1
            sums[1] += held * (image["size"] or 0)
    kept = {}
    for _, project in rows(view, PROJECTS):
        assert view.get(project_key(project["project"])) is not None, (
            f"project {project['project']} is stored under a wrong key"
        )
        used = [project["images"], project["bytes"]]
        if used != [0, 0]:
            kept[project["project"]] = used
        else:
            assert (project["images_max"], project["bytes_max"]) != (None, None), (
                "a project without images and quota has a row"
            )
    assert kept == owned, "the sums of projects do not match their images"


def _check_changes(view: View, head: Head) -> None:
    revisions = [change["revision"] for _, change in rows(view, CHANGES)]
    assert revisions == list(range(head.floor, head.revision + 1)), (
        "the changes are not those from the floor to the revision"
    )
    assert [key for key, _ in rows(view, CHANGES)] == [u64(revision) for revision in revisions], (
        "changes are stored under wrong keys"
    )


def _check_histories(view: View, head: Head, images: list[Image], tombstones: list[Tombstone]) -> None:
    ended = {u64(row["revision"]): row["number"] for row in tombstones if row["revision"] < head.floor}
    unended = {row["number"] for row in (*images, *tombstones)} - set(ended.values())
    histories = [(int.from_bytes(key, "big"), acts) for key, acts in rows(view, HISTORIES)]
    for key, row in view.scan(IMAGES, prefix_end(IMAGES)):
        if in_row := kept_acts.in_row(row):
            histories.append((int.from_bytes(key[len(IMAGES) :], "big"), in_row))
    assert len(dict(histories)) == len(histories), "an image has two histories"
    assert {number for number, _ in histories} <= unended, "a history has no image, or has not ended with its delete"
    for key, (_, number, acts) in rows(view, ENDED_HISTORIES):
        assert ended.get(key) == number, f"the ended history of image {number} has no tombstone"
        histories.append((number, acts))
    for number, acts in histories:
        revisions = [image_history.StoredAct._make(act).revision for act in acts]
        assert 0 < len(acts) <= image_history.ACTS_WITH_USER_MAX + len(get_args(ActKind)), (
            f"the history of image {number} is empty or too long"
        )
        assert revisions == sorted(revisions), f"the history of image {number} is not in order"
        assert revisions[-1] < head.floor, f"the history of image {number} overlaps the changefeed"


def _check_numbers(view: View, head: Head, bound: list[Image | Tombstone]) -> None:
    end = 0
    for key, block in rows(view, BLOCKS):
        assert key == u64(block["first"]), f"block {block['first']} is stored under a wrong key"
        assert end < block["first"] <= block["last"], f"block {block['first']} overlaps the one before"
        end = block["last"]
    assert end < head.next_id, "a block reaches beyond the next number"
    assert all(row["number"] < head.next_id for row in bound), "an image has a number that was never issued"


def _check_zones(view: View) -> None:
    zones = {key.decode(): zone for key, zone in rows(view, ZONES)}
    gateways = {key.decode(): gateway for key, gateway in rows(view, GATEWAYS)}
    listed = {(name, zone["zone"]) for zone in zones.values() for name in zone["gateways"]}
    stored = {(name, gateway["zone"]) for name, gateway in gateways.items()}
    removed = {(name, row["zone"]) for name, row in gateways.items() if "ended" in row and not row["sessions"]}
    assert stored - removed <= listed <= stored, "gateways and their zones do not match"
    for zone in zones.values():
        assert view.get(zone_key(zone["zone"])) is not None, f"zone {zone['zone']} is stored under a wrong key"
        assert zone["version"] >= 1, f"zone {zone['zone']} has no version"


def _check_retirements(view: View, images: list[Image]) -> None:
    zones = {zone["zone"]: zone for _, zone in rows(view, ZONES)}
    retired = {name: zone["retired"] for name, zone in zones.items() if "retired" in zone}
    assert retired_zones(view) == len(retired), "the number of retired zones is wrong"
    for name, retirement in retired.items():
        zone = zones[name]
        assert not zone["live"], f"retired zone {name} is live"
        assert retirement["new_home"] in zones.keys() - {name}, f"retired zone {name} has no new home"
        assert not any(row["endpoint"] for row in (zone, *zone["gateways"].values())), (
            f"retired zone {name} has endpoints"
        )
    for _, session in rows(view, SESSIONS):
        assert session["fenced"] or session["zone"] not in retired, f"a session of retired {session['zone']} is live"
    for image in images:
        for name in retired.keys() & {image["home_zone"], *(location["zone"] for location in image["locations"])}:
            first = retired[name]["next_number"]
            is_to_come = first is not None and image["number"] >= first
            assert is_to_come, f"image {image['number']} names retired zone {name}"
        assert image.get("lost_with") in (None, *zones), f"image {image['number']} is lost with an unknown zone"


def _check_epochs(view: View, head: Head) -> None:
    numbers = [0]
    for key, epoch in rows(view, EPOCHS):
        assert key == u64(epoch["epoch"]), f"epoch {epoch['epoch']} is stored under a wrong key"
        assert epoch["revision"] <= head.revision, f"epoch {epoch['epoch']} began at a revision above the current one"
        numbers += [epoch["skipped_from"], epoch["next_id"]]
        skipped = view.get(block_key(epoch["skipped_from"]))
        if epoch["next_id"] > epoch["skipped_from"]:
            last = None if skipped is None else unpack(skipped)["last"]
            assert last == epoch["next_id"] - 1, (
                f"the numbers that epoch {epoch['epoch']} skipped are not stored as a block"
            )
    assert sorted([*numbers, head.next_id]) == [*numbers, head.next_id], "an epoch began with a lower image number"


def _check_sessions(view: View) -> None:
    sessions = {session["session"]: session for _, session in rows(view, SESSIONS)}
    gateways = [gateway for _, gateway in rows(view, GATEWAYS)]
    known = sorted(name for gateway in gateways for name in gateway["sessions"])
    assert known == sorted(sessions), "the sessions do not match those of the gateways"
    for gateway in gateways:
        assert len(gateway["sessions"]) <= SESSIONS_PER_GATEWAY_MAX, (
            f"gateway {gateway['gateway']} has too many sessions"
        )
        live = [name for name in gateway["sessions"] if sessions[name]["fenced"] is None]
        assert live in ([], [gateway["session"]]), f"gateway {gateway['gateway']} has several live sessions: {live}"
    live_blocks = set()
    results = _keys(view, RESULTS)
    for session in sessions.values():
        live_blocks |= _check_session(view, session)
        results -= {result_key(session["session"], sequence) for sequence in window(session)}
    assert not results, "there are results outside of all windows"
    blocks = [block for _, block in rows(view, BLOCKS)]
    unsealed = {block["first"] for block in blocks if not block["sealed"] and block["session"] is not None}
    assert unsealed == live_blocks, "the unsealed blocks do not match those of live sessions"


def _check_session(view: View, session: Session) -> set[int]:
    name = session["session"]
    assert view.get(session_key(name)) is not None, f"session {name} is stored under a wrong key"
    assert view.get(gateway_key(session["gateway"])) is not None, f"session {name} belongs to an unknown gateway"
    stored = [view.get(result_key(name, sequence)) for sequence in window(session)]
    assert None not in stored, f"session {name} lacks results in its window"
    if stored and stored[-1] is not None:
        assert unpack(stored[-1])[0] == session["last_hash"], (
            f"session {name}: its hash does not match that of the last result"
        )
    assert len(session["blocks"]) <= BLOCKS_PER_SESSION_MAX, f"session {name} has too many live blocks"
    assert not (session["fenced"] and session["blocks"]), f"fenced session {name} has live blocks"
    return set(session["blocks"])


def _check_metadefs(view: View, head: Head) -> None:
    metadefs = [metadef for _, metadef in rows(view, METADEFS)]
    assert len(metadefs) <= METADEFS_MAX, "there are too many namespaces of metadata definitions"
    assert _keys(view, METADEFS) == {metadef_key(row["namespace"]) for row in metadefs}, (
        "metadata definitions are stored under wrong keys"
    )
    for row in metadefs:
        assert row["revision"] <= head.revision, f"namespace {row['namespace']} has a revision above the current one"


def _check_keys(view: View) -> None:
    by_age = {KEYS_BY_AGE + u64(row[0]) + name for name, row in rows(view, KEYS)}
    assert by_age == _keys(view, KEYS_BY_AGE), "the idempotency rows by age do not match those by key"
    charged = Counter(IdempotencyRow(*row).account for _, row in rows(view, KEYS))
    del charged[None]
    assert dict(key_shares.accounts(view)) == charged, "the accounts of idempotency keys do not match their rows"
