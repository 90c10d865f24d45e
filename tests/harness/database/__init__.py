"""Parts of a gateway's database, without a gateway."""
