"""The commands `raftreg` and `zonegw`."""
