"""The interface through which a rollback shows its steps to the operator."""


class Display:
    """A display that shows nothing, for output that is no terminal. The request log has the steps there."""

    def begin(self, step: str, size_bytes: int | None = None) -> None:
        """Show that the previous step has ended, and `step` begins. It transfers `size_bytes`, if they are known."""

    def advance(self, size_bytes: int) -> None:
        """Show that the current step has transferred so many more bytes."""

    def tell(self, sentence: str) -> None:
        """Show a sentence that the operator may need if the command is interrupted."""
