"""The gateway's settings in zonegw.toml, with one module for each of the larger tables."""
