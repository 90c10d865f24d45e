"""The configuration of a gateway from that of a Glance, for `zonegw init --from-glance`."""
