"""Copies of image data in the zones: replication rules, deletions and base images."""
