"""The parts of `make soak ARGS=containers`: a machine with container runtimes, and what runs on it."""
