"""The replicated state machine: rows, commands, apply and queries. It uses no clock, network or randomness.

Start at `commands`, the table of all commands, and at `machine`, which applies them. The handlers are in one package
for each subject, such as `ids` and `images`.
"""
