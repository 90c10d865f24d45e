"""The kit from which both programs build their command line: parsers, help, shell completion and output.

`program` and `parsers` import little, because `--help` and `--version` need nothing else.
"""
