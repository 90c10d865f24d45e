"""The `zonegw` command line. Most commands have the form `zonegw NOUN VERB`, with one module per noun."""
