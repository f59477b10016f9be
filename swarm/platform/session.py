"""Turns the end of the user's session, by a closed terminal or a sign-out, into the signal `HANG_UP`."""

import sys

if sys.platform == "win32":
    from swarm.platform.windows import session as _system
else:
    from swarm.platform.posix import session as _system

hang_up_at_session_end = _system.hang_up_at_session_end
