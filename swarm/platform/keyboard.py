"""Reads single key presses from the user's terminal, without waiting for Enter."""

import sys

if sys.platform == "win32":
    from swarm.platform.windows import keyboard as _system
else:
    from swarm.platform.posix import keyboard as _system

key_presses = _system.key_presses
