"""Zones and their gateways: registration, sessions, retirement and revoked certificates."""
