"""The link to other zones, over mutual TLS. `pull` is the only reader of their image data."""
