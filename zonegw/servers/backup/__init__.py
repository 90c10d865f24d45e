"""`zonegw server backup`."""
