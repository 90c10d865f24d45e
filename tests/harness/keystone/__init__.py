"""Gateways that validate tokens with Keystone."""
