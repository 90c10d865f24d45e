"""The ID allocator, and the epochs that keep IDs unique after a restore."""
