"""Converts what releases before 0.6.0 have stored in a zone's database, so that all other code knows one format.

A *migration* is a named function that takes one step of a conversion in a transaction. `subsystem.MIGRATIONS` lists
them, and the row `schema.MIGRATIONS` names those that a database has completed. A new database completes all at its
first start.

- Migrations run by themselves, at the gateway that leads the zone. In a group they are ordinary replicated
  transactions on top of the whole log, so the replicas stay equal and no acknowledged write is missed.
- The first step of each commits with the leader's start, before any request is served. So a migration whose result
  requests need does all of its work in that step. Further steps run in the background.
- A step commits with its progress, and the last one with the migration's name. After a crash or a change of leader the
  migration resumes.
- No migration changes a queued or parked write: the registry checks their hash chain.
- Release 0.6.0 must still run on the result. It ignores the row of names.
- A migration must be safe on rows that are converted already: 0.6.0 has done some conversions without recording them.

`undeleted` and `row_checksums` are not in that list, because they convert each machine's own LMDB environment.
Nor is `term_index`, which waits for a feature level, and runs again after a restore has lowered the level.

To add one, write a module with a function `step`, and list it in `subsystem.MIGRATIONS`. A released name never changes.
"""
