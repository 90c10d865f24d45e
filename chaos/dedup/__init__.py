"""`make chaos WORKLOAD=dedup`: injects faults while backups are deduplicated, replicated and garbage-collected."""
