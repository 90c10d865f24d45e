"""How much fits on the disk of a peer or gateway: the default limits, and when they will be reached."""
