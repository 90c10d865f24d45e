"""The life cycle of a zone's image data: the ledger of their states, ingest, reads, scrub and garbage collection."""
