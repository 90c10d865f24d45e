"""Deduplication: image data as chunks in packs, above any store of named objects (docs/design/deduplication.md)."""
