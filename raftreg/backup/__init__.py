"""Backups of the registry: the file format, their creation while the peer runs, the schedule and retention."""
