"""The stored form of the state: keys, rows and listing indexes."""
