"""Keeps the work on styles in proportion to the size of a document."""

from peers.documents.limits import RefusedError

MAX_CSS_CHARACTERS = 2**22
"""Of all distinct style sheets in one document together, and of one `style` attribute. Pictures do not count."""
STEPS_PER_ELEMENT = 300
_INITIAL_STEPS = 2_000_000


class Effort:
    """Counts the steps that a document's styles take. A step is about the work on one token of a value."""

    def __init__(self) -> None:
        self._steps_left = _INITIAL_STEPS
        self._sheet_characters = 0

    def allow_element(self) -> None:
        self._steps_left += STEPS_PER_ELEMENT

    def spend(self, steps: int = 1) -> None:
        self._steps_left -= steps
        if self._steps_left < 0:
            cause = f"its styles take more than {STEPS_PER_ELEMENT} steps for each element"
            raise RefusedError(f"{cause}: print it to PDF, or save its text as .txt")

    def add_sheet(self, characters: int) -> None:
        self._sheet_characters += characters
        check_css_size(self._sheet_characters)


def check_css_size(characters: int) -> None:
    if characters > MAX_CSS_CHARACTERS:
        cause = f"its styles have more than {MAX_CSS_CHARACTERS:,} characters"
        raise RefusedError(f"{cause}: print it to PDF, or save its text as .txt")
