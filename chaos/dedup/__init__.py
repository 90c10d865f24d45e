"""`make chaos WORKLOAD=dedup`: faults while backups are deduplicated, replicated and collected."""
