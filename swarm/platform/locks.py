"""Locks files and folders against other processes. The system releases a lock when its holders end, even by a kill.

A lock also keeps out the process that holds it. Trying to take a held lock raises BlockingIOError.
"""

import sys

if sys.platform == "win32":
    from swarm.platform.windows import locks as _system
else:
    from swarm.platform.posix import locks as _system

lock_file = _system.lock_file
confirm_lock = _system.confirm_lock
is_locked = _system.is_locked
lock_folder = _system.lock_folder
