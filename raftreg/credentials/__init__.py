"""Certificates: the authority, the checks of a TLS handshake, and the renewal and revocation in a running process."""
