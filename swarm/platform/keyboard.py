"""Tells whether a person has typed this command, and reads single key presses without waiting for Enter."""

import sys

if sys.platform == "win32":
    from swarm.platform.windows import keyboard as _system
else:
    from swarm.platform.posix import keyboard as _system

is_typed_command = _system.is_typed_command
key_presses = _system.key_presses
