"""The types of the changefeed's records and messages."""

from typing import get_args, get_type_hints

import pytest

from raftreg.protocol.feed_filter import KINDS
from raftreg.protocol.feed_messages import Changed
from raftreg.state.schema import Change, ChangeKind


@pytest.mark.parametrize("union", [Change, Changed], ids=["records", "messages"])
def test_every_kind_of_change_has_a_type(union):
    kinds = {kind for member in get_args(union) for kind in get_args(get_type_hints(member)["kind"])}
    assert kinds == set(get_args(ChangeKind)) == set(KINDS)
