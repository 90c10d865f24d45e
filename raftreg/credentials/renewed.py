"""Keeps a renewed certificate in the data directory if the configured certificate's directory is read-only."""

from __future__ import annotations

import hashlib
import os
import stat
from dataclasses import dataclass
from pathlib import Path

from raftreg.credentials.certificates import PemFiles


@dataclass(frozen=True)
class WithRenewal:
    """The paths of the configured TLS files, except that `cert` is the renewed certificate in `data_dir`, if one
    exists.

    That file is named after the hash of the configured certificate, so an operator's new certificate takes effect at
    once.
    """

    configured: PemFiles
    data_dir: Path

    @property
    def ca(self) -> Path:
        return self.configured.ca

    @property
    def key(self) -> Path:
        return self.configured.key

    @property
    def cert(self) -> Path:
        try:
            renewed = self._renewed()
        except OSError:  # its reader reports that
            return self.configured.cert
        return renewed if os.path.exists(renewed) else self.configured.cert

    def _renewed(self) -> Path:
        return self.data_dir / f"renewed-{hashlib.sha256(self.configured.cert.read_bytes()).hexdigest()[:16]}.pem"

    def target(self) -> Path:
        """Return the file that the next renewal replaces or creates. Raises OSError."""
        cert = self.cert.resolve()
        # For root too, a mode without the write bit means read-only.
        is_writable = os.access(cert.parent, os.W_OK) and cert.parent.stat().st_mode & stat.S_IWUSR
        return cert if is_writable else self._renewed()

    def remove_superseded(self) -> None:
        """Delete the renewals of certificates that were configured earlier. Raises OSError."""
        current = self._renewed()
        for file in self.data_dir.glob(f"renewed-{'[0-9a-f]' * 16}.pem"):
            if file != current:
                file.unlink(missing_ok=True)
