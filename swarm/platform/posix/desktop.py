"""The empty answers of Linux and macOS to questions that are meant for Windows."""

from swarm.platform.display import DisplayAdapter, Foreground


def display_adapters() -> list[DisplayAdapter]:
    """Return the graphics hardware that is plugged in, as the Device Manager lists it."""
    return []


def has_system_library(name: str) -> bool:
    """Return whether Windows' system folder has a DLL, without loading it."""
    return False


def foreground() -> Foreground | None:
    """Describe the foreground window. Return None if there is none, or if the screen is locked."""
    return None


def registry_number(key: str, name: str) -> int | None:
    """Return a number from a key below HKEY_LOCAL_MACHINE, or None if it is missing or may not be read."""
    return None


def user_country() -> str:
    """Return the code, such as DE, of the country in the user's Windows settings, or "" if there is none."""
    return ""
