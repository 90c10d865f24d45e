"""Code that the gateway's HTTP clients for Keystone, data stores and other zones share."""
