"""`zonegw server restore`."""
