"""Deduplicated data."""
