"""Secrets and other free text in what a backup records. All secrets here are made up."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from tests.harness.servers.examples import DAY_S, ID, MONDAY_S, backup, nova_server
from tests.harness.servers.restore_plans import SOURCE, matched
from zonegw.servers.backup.free_text import TextFilter
from zonegw.servers.backup.new_point import NewPoint
from zonegw.servers.backup.options import NO_BACKUP, Selection
from zonegw.servers.backup.server_settings import describe, details_of
from zonegw.servers.model.backups import by_server
from zonegw.servers.model.secret_forms import has_secret, is_secret
from zonegw.servers.model.topology import Group, Topology
from zonegw.servers.model.volumes import Volume
from zonegw.servers.restore.newer_backups import NewerBackups
from zonegw.servers.restore.server_plan import loss_notes

pytestmark = pytest.mark.slow

SECRETS = [
    "redis://:tiger@cache",
    "amqp://me@example.org:ti/ger@mq",
    r"{\"clientSecret\":\"tiger\"}",
    "db:\n  password: tiger",
    "[vpn]\nPresharedKey = tiger",
    "A=1 DB_PASS='tiger'",
    "PGPASSWORD=tiger",
    "https://example.org/?a=b&token=tiger",
    "<password>tiger</password>",
    "run --password tiger",
    "-----BEGIN EC PRIVATE KEY-----",
    "console login tiger",
    "The password is tiger.",
    "login: root/tiger",
    "password for bob: tiger7",
    "PSK tiger7",
    "Authorization: Basic dGln",
    "ghp_" + "a" * 36,
    "AKIA" + "A" * 16,
    "gAAAAA" + "b" * 90,
    "eyJhbGciOiJub25lIn0.eyJhIjoxfQ.",
    "$6$salt$" + "a" * 86,
]
ORDINARY = [
    "login node01",
    "Password reset service",
    "root login disabled",
    "SSH login from 10.0.0.0/8",
    "token server for CI",
    "the password is in the vault",
    "https://example.org:8443/@shop",
    "ssh://git@example.org:22/shop",
    "bypass=cache",
    '{"key": "role", "sort_key": "name"}',
    "PasswordAuthentication=no",
    "require_password: true",
    "max_tokens=100",
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5 me@laptop",
    "pci_passthrough:alias=gpu:1",
    "Default security group",
    ID,
    "ab" * 32,
]


def saved(shown, details, text_filter=None):
    clock = SimpleNamespace(now_s=lambda: MONDAY_S)
    point = NewPoint(clock, shown, "daily", describe(shown, "demo", set()), details, text_filter=text_filter)
    return backup(properties=point.properties(None) | {"instance_uuid": ID})


def everywhere(text):
    """Return a server and its details, with the text in each field that is free text."""
    metadata = {"note": text, text: "x"}
    shown = nova_server(description=text, tags=[text], metadata=metadata)
    topology = Topology(replace(resource, description=text, tags=[text]) for resource in SOURCE)
    for group in topology.all(Group):
        topology.add(replace(group, rules=[replace(rule, description=text) for rule in group.rules]))
    volume = Volume("data", 1, description=text, metadata=metadata, image_metadata=metadata, omitted="excluded")
    return shown, replace(details_of(shown, topology), lock=text, volumes=[volume])


def test_eight_usual_secrets_of_a_server_are_omitted_and_named():
    metadata = {
        "admin_pass": "made-up-1",
        "api_token": "made-up-2",
        "DATABASE_URL": "postgres://app:made-up-3@db/app",
        "vpn_psk": "made-up-4",
        "encryption_key": "made-up-5",
        "config": '{"password": "made-up-6"}',
    }
    user_data = {"OS-EXT-SRV-ATTR:user_data": "made-up-8"}
    shown = nova_server(metadata=metadata, description="console login made-up-7", **user_data)
    found = saved(shown, details_of(shown, Topology(SOURCE)))
    assert "made-up" not in repr((found.properties, found.description(), found.details()))
    assert all(key in list(loss_notes(found.description(), None))[-1] for key in metadata)
    assert found.details().remarks[-1] == "its backup omits text that may be secret: its description"


@pytest.mark.parametrize("text", SECRETS + ORDINARY)
def test_the_usual_forms_of_secrets_are_told_from_ordinary_text(text):
    assert has_secret(text) == (text in SECRETS)


@pytest.mark.parametrize("key", ["key", "monkey", "key_name", "sshPublicKey", "img_signature_key_type", "login"])
def test_an_ordinary_key_is_no_secret(key):
    assert not is_secret(key, "deploy")


@pytest.mark.parametrize("unit", ["a", " ", "a=", "://a:", "eyJ-", "login ", '"', "aB", "1"])
def test_a_repetitive_text_does_not_stall_the_filter(unit):
    text = "a=" + unit * (200_000 // len(unit))  # quadratic matching would take minutes
    assert not is_secret(text, "")


def test_ordinary_text_is_recorded_unchanged():
    shown, details = everywhere("the shop")
    found = saved(shown, details)
    assert (replace(found.description(), details=None), found.details()) == (describe(shown, "demo", set()), details)


@pytest.mark.parametrize(("text", "omits_all"), [("psk=tiger", False), ("tiger", True)])
def test_text_is_omitted_from_every_field_and_is_reported_but_is_no_difference(text, omits_all):
    shown, complete = everywhere(text)
    found = saved(shown, complete, TextFilter(omits_all))
    details = found.details()
    assert "tiger" not in repr((found.description(), details))
    assert (shown, complete) == everywhere(text)
    assert details.lock == ""
    assert "omits description, " in details.volumes[0].omission_notes()[0]
    target = [resource for resource in complete.resources if resource.id not in ("port", "ip")]
    match = matched(Topology(target), details)
    assert (match.missing, match.exposures, match.notes) == ([], [], details.remarks)


def test_a_rule_has_not_changed_if_only_one_of_two_backups_omits_its_description():
    complete, omitting = (saved(*everywhere("shop"), TextFilter(omits_all)) for omits_all in (False, True))
    edited = saved(*everywhere("store"))
    for old, new, is_same in ((complete, omitting, True), (omitting, complete, True), (complete, edited, False)):
        updated = NewerBackups(by_server([new], set()), None).update_details(old.details(), MONDAY_S - DAY_S)
        assert (updated.remarks == old.details().remarks) == is_same


def test_without_free_text_a_backup_keeps_what_boot_lineage_and_expiry_need():
    selection = Selection("daily", tags=["nightly"], metadata={"role": "frontend"}, excluded_tags=["large"])
    shown = nova_server(tags=["nightly", "hold", NO_BACKUP, f"restored-from:{ID}"])
    volume = Volume("data", 1, "tables", tag="db", image_metadata={"hw_firmware_type": "uefi"}, ancestor=ID)
    details = replace(details_of(shown, Topology(SOURCE)), volumes=[volume])
    found = saved(shown, details, TextFilter(omits_all=True, selection=selection))
    kept = found.description()
    assert (kept.tags, kept.metadata, kept.ancestors) == (["nightly", NO_BACKUP], selection.metadata, [ID])
    assert (kept.omits_free_text, kept.may_have_had("hold"), kept.may_have_had("large")) == (True, True, False)
    assert found.details() == details
