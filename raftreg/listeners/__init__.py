"""Server code shared by peers and gateways: connection limits, fair scheduling of callers, timeouts and logging."""
