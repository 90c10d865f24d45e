"""`zonegw server`: backs up a zone's servers, and restores them in another zone. No gateway imports this package.

rollback    takes one server back to an earlier recovery point, in place
backup      the nightly run
restore     the plan, the restore and the drill
adapters    one typed client for each OpenStack service, and one for the gateway
jobs        runs the work on many servers in parallel, and holds each server's outcome
model       a saved server: its backups, what they record, and their retention
log         the log of changes to the cloud
processes   detects that another run was killed
errors      the errors that end the work on one server

Each part imports only those below it. `backup` and `restore` don't import each other.
"""
