"""What every process needs, in the registry and in gateways: settings, logging, retries, and terminal output."""
