"""Runs `tapestry` on a PC whose owner plays a game for as long as the file in the variable GAME_FILE exists.

Its waits in a resting run take seconds instead of minutes. The command in STAND_IN, if any, takes the place of the
built-in trainer. The option `--trainer` would not do, because a script neither gives way nor rests.
"""

import os
from pathlib import Path

from peers.cli import main
from peers.machine.contention import Contention
from peers.running import configs, offline_rest
from peers.running.checks import parse_trainer_command

GAME = "resting for a game"


def imitate_games() -> None:
    """Make the peer in this process see a game for as long as the file in GAME_FILE exists."""
    game_file = Path(os.environ["GAME_FILE"])
    Contention.reason = property(lambda _: GAME if game_file.exists() else "")


if __name__ == "__main__":
    imitate_games()
    configs.parse_trainer_command = lambda _: parse_trainer_command(os.environ["STAND_IN"] or None)
    offline_rest.ONLINE_REST_S = 0.5
    offline_rest.ASK_ABOUT_REST_EVERY_S = 1.0
    main()
