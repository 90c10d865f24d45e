"""Makes the copies that replication rules want in this zone."""
