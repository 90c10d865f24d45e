"""Verifies the signatures of image data with cursive, the library that Glance, Nova and Cinder use.

The first sentence of each refusal is Glance's. cursive is optional, and is imported only when it is needed.
"""

import asyncio
import importlib
from collections.abc import AsyncIterator
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_public_key

from zonegw.access.certificate_map import CertificateMap
from zonegw.errors import BadRequest, ConfigError
from zonegw.key_manager.barbican import Barbican, ClientTokens, SecretNotFound, SecretRefused
from zonegw.records import Signature, SignatureCheck


def load_cursive() -> None:
    """Import the signature library cursive in advance, so that the first signed upload doesn't wait for it.

    Raises ConfigError if it is missing.
    """
    try:
        importlib.import_module("cursive.signature_utils")
    except ImportError as error:
        raise ConfigError(
            f'[key_manager] needs the library cursive ({error}): install "raftreg[signatures]" with pip'
        ) from None


def _unverifiable(cause: str) -> BadRequest:
    return BadRequest(
        f"This zone can't verify the image's signature, because {cause}. To store the image unsigned, remove its "
        "img_signature properties"
    )


class Certificates:
    """Reads signing certificates from the zone's Barbican, which is None in a zone without Keystone.

    Unless `is_configured` by [key_manager], Barbican and cursive may be missing. Signed images are then refused.
    """

    def __init__(self, barbican: Barbican | None, ids: CertificateMap, *, is_configured: bool) -> None:
        self._barbican = barbican
        self._ids = ids
        self.is_configured = is_configured

    async def check_for(self, signature: Signature, tokens: ClientTokens | None) -> SignatureCheck:
        """Fetch the public key that verifies a signature from Barbican, with the client's rights.

        Raises Unavailable, or BadRequest if this zone can verify no signature. Any other failure is returned in the
        result's `refusal`.
        """
        if not self.is_configured:
            await self._require_usable()
        secret_id = self._ids.outward(signature["certificate"])
        try:
            public_key = await self._public_key(secret_id, tokens)
            return SignatureCheck(signature=signature, public_key=public_key, refusal=None)
        except SecretNotFound:
            if secret_id == signature["certificate"]:
                remedy = "Store it in this zone's Barbican; if the ID is from another zone, ask an operator to map it"
            else:
                remedy = f"This zone maps {signature['certificate']} to it: ask an operator to check that mapping"
            refusal = f"Certificate not found with ID: {secret_id}. {remedy}"
        except SecretRefused as error:
            refusal = f"Unable to retrieve certificate with ID: {secret_id:.80}. The cause: {error}"
        return SignatureCheck(signature=signature, public_key=None, refusal=refusal)

    async def _require_usable(self) -> None:
        if self._barbican is None:
            raise _unverifiable("it has no key manager: an operator must set [auth.keystone] and [key_manager]")
        if not await self._barbican.is_listed():
            raise _unverifiable("Keystone lists no Barbican, or several: an operator must set [key_manager]")
        try:
            await asyncio.to_thread(load_cursive)
        except ConfigError:
            raise _unverifiable('a library is missing: an operator must install "raftreg[signatures]"') from None

    async def _public_key(self, secret_id: str, tokens: ClientTokens | None) -> str:
        assert self._barbican is not None
        if tokens is None:
            raise SecretRefused("Barbican needs a Keystone token, and the request has none")
        payload = await self._barbican.read_certificate(secret_id, tokens)
        try:
            public_key = x509.load_pem_x509_certificate(payload).public_key()
        except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion):
            raise SecretRefused("the secret must be an X.509 certificate in PEM format") from None
        return public_key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


class Verifier:
    """Verifies one stream of data against the signature of the image `uuid`.

    The constructor raises BadRequest if the signature's properties or its certificate are unusable.
    """

    def __init__(self, uuid: str, check: SignatureCheck) -> None:
        from cursive.exception import SignatureVerificationError

        self._prefix = f"Signature verification failed for image {uuid}"
        try:
            self._verifier = _cursive_verifier(check)
        except SignatureVerificationError as error:
            raise BadRequest(f"{self._prefix}: {error}") from None

    async def hash_stream(self, body: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Yield the pieces of `body`, and hash them for `verify`."""
        async for piece in body:
            await asyncio.to_thread(self._verifier.update, piece)
            yield piece

    async def verify(self) -> None:
        """Raise BadRequest unless the hashed data match the signature."""
        try:
            await asyncio.to_thread(self._verifier.verify)
        except (InvalidSignature, ValueError):  # the latter if the key is too short for the hash
            raise BadRequest(
                f"{self._prefix}: Signature verification failed. Check that img_signature was made of the data as "
                "they are stored, and with the certificate's key"
            ) from None

    async def verify_all(self, data: AsyncIterator[bytes]) -> None:
        """Read `data`, and raise BadRequest unless they match the signature."""
        async for _ in self.hash_stream(data):
            pass
        await self.verify()


def _cursive_verifier(check: SignatureCheck) -> Any:
    """Build the cursive library's signature verifier from the public key in `check`. Raises SignatureVerificationError.

    cursive's own `get_verifier` would contact Barbican."""
    from cursive import signature_utils
    from cursive.exception import SignatureVerificationError

    signature = check["signature"]
    decoded = signature_utils.get_signature(signature["value"]) if signature["value"].isascii() else None
    if not decoded:
        raise SignatureVerificationError(reason="img_signature must be a signature in base64")
    hash_method = signature_utils.get_hash_method(signature["hash_method"])
    key_type = signature_utils.SignatureKeyType.lookup(signature["key_type"])
    if check["public_key"] is None:
        raise SignatureVerificationError(reason=check["refusal"])
    public_key = load_pem_public_key(check["public_key"].encode())
    if not isinstance(public_key, key_type.public_key_type):
        raise SignatureVerificationError(reason=f"Invalid public key type for signature key type: {key_type.name}")
    return key_type.create_verifier(decoded, hash_method, public_key)
