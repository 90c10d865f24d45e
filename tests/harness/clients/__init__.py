"""The unmodified OpenStack clients, and the zones that they call."""
