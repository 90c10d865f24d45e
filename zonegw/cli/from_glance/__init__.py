"""Translation of Glance's configuration into a gateway's, for `zonegw init --from-glance`."""
