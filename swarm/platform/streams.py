"""Prepares a command's standard streams, which Windows gives a legacy code page when they are redirected."""

import sys

if sys.platform == "win32":
    from swarm.platform.windows import streams as _system
else:
    from swarm.platform.posix import streams as _system

prepare_standard_streams = _system.prepare_standard_streams
