"""The error of the action `plan`."""


class Refused(Exception):
    """The message says what is wrong, and what to do."""
