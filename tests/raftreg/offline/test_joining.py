"""Tokens that were damaged on their way to the new machine."""

from __future__ import annotations

import pytest

from raftreg import certificates
from raftreg.offline.init import InitError
from raftreg.offline.joining import Token


def test_a_token_with_a_wrong_character_in_its_key_is_refused_with_advice() -> None:
    text = str(Token.make(certificates.create_authority("c1"), ["https://a:1"]))
    for at in range(len(text) - 40, len(text) - 1):  # the last character may have unused bits
        with pytest.raises(InitError, match="copy the whole line"):
            Token.parse(text[:at] + ("B" if text[at] == "A" else "A") + text[at + 1 :])
