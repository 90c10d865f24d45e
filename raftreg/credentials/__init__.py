"""The certificate of a running process: its files, its renewal, and the certificates that it refuses as revoked."""
