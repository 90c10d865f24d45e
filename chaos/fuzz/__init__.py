"""Fuzzers for the product's listeners, messages and files. `make soak ARGS=fuzz` runs them."""
