"""Overloads a registry with many Python clients on default settings, for the fault `overload` and the benchmark."""
