"""The `raftreg` command and its subcommands."""
