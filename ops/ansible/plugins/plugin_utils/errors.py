"""The error of the collection's actions."""


class Refused(Exception):
    """The playbook must not go on. The message says what is wrong, and what to do."""
