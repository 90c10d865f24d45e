"""Keys with certificates that sign images."""

import base64
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa


class Signer:
    """A new key with a self-signed certificate, which signs image data."""

    def __init__(self, key_type="RSA-PSS"):
        self._key_type = key_type
        if key_type == "RSA-PSS":
            self._key = rsa.generate_private_key(65537, 2048)
            self._scheme = [padding.PSS(padding.MGF1(hashes.SHA256()), padding.PSS.MAX_LENGTH), hashes.SHA256()]
        else:
            self._key = ec.generate_private_key(ec.SECP384R1())
            self._scheme = [ec.ECDSA(hashes.SHA256())]
        name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "signer")])
        now = datetime.now(UTC)
        builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).public_key(self._key.public_key())
        builder = builder.serial_number(1).not_valid_before(now - timedelta(1)).not_valid_after(now + timedelta(1))
        self.certificate = builder.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)

    def properties(self, data, certificate_id):
        """Sign `data`, and return the image properties that carry the signature."""
        return {
            "img_signature": base64.b64encode(self._key.sign(data, *self._scheme)).decode(),
            "img_signature_hash_method": "SHA-256",
            "img_signature_key_type": self._key_type,
            "img_signature_certificate_uuid": certificate_id,
        }
