"""What each release has written to disk, kept for all releases after it; see `tests.formats.freeze`."""
