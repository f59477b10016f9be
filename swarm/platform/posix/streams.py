"""The standard streams on Linux and macOS."""


def prepare_standard_streams() -> None:
    """Make redirected standard streams carry text in any script. Here the user's locale has already chosen for them."""
