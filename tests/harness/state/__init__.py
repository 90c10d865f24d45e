"""The registry's replicated state."""
