"""The web console: a static page that peers and gateways serve, and the registry data that it displays."""
