"""Asks Windows about its graphics hardware, its screen and its settings. Other systems give empty answers.

Use these names through the module, as in `desktop.foreground()`, so that a test can imitate Windows in one place.
"""

import sys

if sys.platform == "win32":
    from swarm.platform.windows import desktop as _system
else:
    from swarm.platform.posix import desktop as _system

IS_WINDOWS: bool = sys.platform == "win32"
"""Whether this is native Windows, which WSL2 is not."""

display_adapters = _system.display_adapters
has_system_library = _system.has_system_library
foreground = _system.foreground
registry_number = _system.registry_number
user_country = _system.user_country
