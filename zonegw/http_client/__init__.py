"""What the clients of Keystone, of data stores and of other zones have in common."""
