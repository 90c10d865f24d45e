"""Checks of a whole state: its digest, its invariants and the scrub."""
