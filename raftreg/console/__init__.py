"""The console: one static page for peers and gateways, and what it shows of the registry."""
