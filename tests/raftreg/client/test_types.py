"""The clients' declared types agree with each other, and with what the registry accepts and returns."""

import inspect
from typing import get_args, get_type_hints

import msgspec
import pytest

from raftreg.api import images
from raftreg.client import Client, SyncClient, arguments
from raftreg.client.definitions import Definition, Namespace
from raftreg.client.relays import DirectoryEntry
from raftreg.client.status import MemberStatus, PeerStatus
from raftreg.peer import reads
from raftreg.state import schema
from raftreg.state.validators import definitions, image_rules
from tests.harness.registry import registry


def test_the_blocking_client_wraps_each_asynchronous_method():
    methods = {
        name: method
        for name, method in inspect.getmembers(Client)
        if not name.startswith("_") and (inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method))
    }
    methods["from_config"] = Client.from_config
    assert {name for name in vars(SyncClient) if not name.startswith("_")} == methods.keys()
    for name, method in methods.items():
        blocking = getattr(SyncClient, name)
        if name in ("close", "from_config", "prefetch_ids"):
            expected = inspect.signature(method, eval_str=True).parameters
            assert inspect.signature(blocking, eval_str=True).parameters == expected
        else:
            assert blocking.__wrapped__ is method


def test_the_declared_options_are_those_of_the_constructor():
    options = get_type_hints(Client.__init__)
    del options["endpoints"], options["return"]
    assert get_type_hints(arguments.ClientOptions) == options


def fields(record):
    return set(record.__annotations__)


@pytest.mark.parametrize(
    ("declared", "accepted"),
    [
        (arguments.NewImage, fields(images.CreateBody)),
        (arguments.UpdateOptions, fields(images.UpdateBody) - {"set", "unset", "base_version"}),
        (arguments.ImageQuery, images._LIST_PARAMETERS),
        (arguments.ImageRecord, image_rules._RECORD.keys()),
        (arguments.CreateOperation, fields(schema.CreateImage) - {"actor", "nonce"}),  # only gateways send a nonce
        (arguments.ImportImageOperation, fields(schema.ImportImage) - {"actor", "key", "zone"}),
        (arguments.OfferedCopy, fields(schema.OfferCopy) - {"actor", "key", "zone", "op"}),
        (Definition, definitions._DEFINITION.keys()),
        (Namespace, fields(schema.Metadef)),
    ],
)
def test_the_declared_fields_are_those_of_the_registry(declared, accepted):
    assert fields(declared) == accepted


def test_the_declared_consistencies_are_those_of_the_registry():
    assert get_args(arguments.Consistency) == reads.LEVELS


async def test_responses_have_the_declared_fields_and_types(tmp_path):
    async with registry(tmp_path) as cluster, cluster.client() as client:
        await client.register_zone("fra")
        for response, declared in (
            (await client.status(), PeerStatus),
            (await client.voters(), dict[str, MemberStatus]),
            ((await client.directory()).zones, dict[str, DirectoryEntry]),
        ):
            assert response
            assert msgspec.convert(response, declared) == response  # the conversion drops undeclared fields
