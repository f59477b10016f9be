"""Turns adopted weights that are on this machine into state 0, so that a new peer need not download them.

A process of its own does that, since the supervisor would keep torch's memory for the whole run. The node checks the
result against the charter (`swarm.node.lifecycle.credentials`), and asks the swarm if anything is amiss.
"""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from peers.models.hub import has_weights
from swarm.node.lifecycle.heap import importing
from swarm.node.lifecycle.paths import BROUGHT_NAME
from swarm.storage.store import snapshot_rounds


def bring(weights: Path | None, state: Path, say: Callable[[str], None]) -> None:
    """Leaves state 0 in a state folder that has no state yet, if `weights` is a whole model folder."""
    if weights is None or not has_weights(weights) or snapshot_rounds(state):
        return
    say(f"taking the first weights from {weights}")
    command = [sys.executable, "-P", "-m", __name__, str(weights), str(state / BROUGHT_NAME)]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode:
        cause = next(reversed(done.stderr.splitlines()), "their reader was killed")
        say(f"these weights cannot be used ({cause}): the peer asks the swarm instead")


def main(weights: Path, out: Path) -> None:
    with importing():
        from peers.models.checkpoint import adopt
    from peers.models.state0_file import new_state0
    from swarm.charter.manifest import Nesterov, Reduce
    from swarm.errors import TapestryError

    try:
        with new_state0(out) as file:
            # The outer rule and the chunks only change digests, which are not used.
            file.finish(adopt(weights, Nesterov(momentum=0.0), Reduce(), room=file.room).files)
    except TapestryError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
