"""Access rules: who the client is, which images it sees, and what it may do with them."""
