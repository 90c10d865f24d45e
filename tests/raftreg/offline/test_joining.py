"""Tokens that were damaged on their way to the new machine, or are used a second time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftreg import errors
from raftreg.credentials import certificates
from raftreg.credentials.invitations import Invitations
from raftreg.offline import joining
from raftreg.offline.init import InitError
from raftreg.offline.joining import GatewayInvitation, Token
from tests.harness.registry import registry


def test_a_token_with_a_wrong_character_in_its_key_is_refused_with_advice() -> None:
    text = str(Token.make(certificates.create_authority("c1"), ["https://a:1"]))
    for at in range(len(text) - 40, len(text) - 1):  # the last character may have unused bits
        with pytest.raises(InitError, match="copy the whole line"):
            Token.parse(text[:at] + ("B" if text[at] == "A" else "A") + text[at + 1 :])


@pytest.mark.slow
async def test_a_token_works_for_one_directory_also_if_a_voter_has_missed_its_use(tmp_path) -> None:
    async with registry(tmp_path, "abc") as cluster, cluster.client() as operator:
        invitation = GatewayInvitation("g", "z", [], b"ca", b"cert", b"key")
        token = Token.make(certificates.load_authority(cluster.directory), cluster.urls)
        await joining.store_invitation(operator, token, invitation)

        def fetch(urls, directory):
            return joining.fetch(str(replace(token, urls=urls)), GatewayInvitation, "add", directory)

        for _ in range(2):
            assert await fetch(cluster.urls[1:], tmp_path / "first") == invitation
        await joining.store_invitation(operator, token, invitation)
        for other in (tmp_path / "second", None):
            with pytest.raises(InitError, match="used already"):
                await fetch(cluster.urls, other)
        assert not (tmp_path / "second").exists()


def test_a_request_without_a_claim_gets_the_invitation_once() -> None:
    kept = Invitations()
    kept.keep("join", b"sealed")
    assert (kept.take("join", None), kept.take("other", None)) == (b"sealed", None)
    for claim in (None, "", "claim"):
        with pytest.raises(errors.Conflict):
            kept.take("join", claim)
