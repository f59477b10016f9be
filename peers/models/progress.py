"""Reports the progress of long work on a model's weights, such as building, hashing or writing them."""

from collections.abc import Callable

_QUICK_ELEMENTS = 2**26
"""Work on fewer elements is so quick that it reports no progress."""

Notify = Callable[[str], None]
"""A function that reports the current work to the user."""


def report_nothing(text: str) -> None:
    """Report nothing. This is the default `Notify`."""


def progress_reporter(notify: Notify, work: str, total_elements: int) -> Callable[[int], None]:
    """Return a function that counts finished elements, and reports their share unless the work is quick."""
    done_elements = 0

    def count_done(new_elements: int) -> None:
        nonlocal done_elements
        done_elements += new_elements
        if total_elements > _QUICK_ELEMENTS:
            notify(f"{work}: {min(done_elements / total_elements, 1):.0%}")

    return count_done
