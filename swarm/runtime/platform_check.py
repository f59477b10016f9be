"""Ends the program with one sentence on native Windows. `swarm/__init__.py`, `setup.py` and the Makefile run it first.

hivemind's libp2p daemon and uvloop have no builds for Windows, so any later import would end in a traceback.
"""

import sys

if sys.platform in ("win32", "cygwin", "msys"):
    sys.exit("Tapestry runs on Windows only inside WSL2: type `wsl --install` in PowerShell, then install it there.")
