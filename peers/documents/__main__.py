"""The entry point of the parser process, which `process.py` runs by this file's path.

Importing all of `swarm` would take several times as long as everything else, so empty stand-ins for the two top-level
packages give access to their modules. They also ensure that this process runs the same code as its parent.
"""

import sys
import types
from pathlib import Path

for name in ("swarm", "peers"):
    package = types.ModuleType(name)
    package.__path__ = [str(Path(__file__).resolve().parents[2] / name)]
    sys.modules[name] = package

from peers.documents.worker import main  # noqa: E402 - needs the stand-ins above

if __name__ == "__main__":
    main(parent_pid=int(sys.argv[1]))
