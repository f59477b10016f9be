"""The entry point of the launcher's process, which `start.py` runs without site packages.

Importing all of `swarm` would take too long, so an empty stand-in for that package gives access to `swarm.sandbox`
and `swarm.platform.libc` alone.
"""

import sys
import types
from pathlib import Path

package = types.ModuleType("swarm")
package.__path__ = [str(Path(__file__).resolve().parents[1])]
sys.modules["swarm"] = package

from swarm.sandbox.launcher import main  # noqa: E402 - needs the stand-in above

main()
