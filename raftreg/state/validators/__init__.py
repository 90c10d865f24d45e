"""Validators of the fields of commands, whose limits and messages are part of the stored format."""
