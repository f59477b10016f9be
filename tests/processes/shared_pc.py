"""Runs `tapestry` on a PC whose owner plays a game for as long as the file in the variable GAME_FILE exists.

Its waits in a resting run take seconds instead of minutes, and a stand-in trainer rests like the built-in one.
"""

import os
from pathlib import Path

from peers.cli import main
from peers.machine.contention import Contention
from peers.running import offline_rest
from peers.running.options import PeerOptions

GAME = "resting for a game"

if __name__ == "__main__":
    game_file = Path(os.environ["GAME_FILE"])
    Contention.reason = property(lambda _: GAME if game_file.exists() else "")
    PeerOptions.may_rest = True
    offline_rest.ONLINE_REST_S = 0.5
    offline_rest.ASK_ABOUT_REST_EVERY_S = 1.0
    main()
