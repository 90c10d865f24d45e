"""Authenticates clients by static tokens and by Keystone's tokens, even while Keystone is unreachable."""
