"""Brings a registry's store or backup from the feature levels 1 to 7 to level 8, at which the live code runs.

Only this package knows those levels. A running peer refuses such a store unchanged. `raftreg migrate`, `recover` and
`restore` convert it, offline and in one transaction, so a crash leaves it as it was.

Exactly one copy is converted. It begins a new epoch, and the other peers get a snapshot of it. So the conversion need
not give the bytes that an old release would have written. It must only give each unapplied log entry the outcome that
its client was told.

Read the modules in this order:

- `outdated` recognizes a store that needs the migration;
- `newest_log` chooses the voter that has every acknowledged write;
- `rows` converts the state;
- `old_rules` applies the remaining log;
- `store` does both to a store, and replaces its log.
"""
