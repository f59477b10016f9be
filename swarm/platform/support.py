"""Refuses the features that a system lacks."""

import sys

from swarm.errors import TapestryError


def refuse_on_windows(feature: str) -> None:
    """Raise TapestryError on native Windows. `feature` begins its message, and is usually a command or an option."""
    if sys.platform == "win32":
        raise TapestryError(
            f"{feature} works on Windows only inside WSL2: type `wsl --install`, and use Tapestry there"
        )
