"""Data stores and their servers."""
