"""A stand-in for `nvidia-smi` that prints one card's load. Like the real one, `pmon` samples for a second."""

import os
from pathlib import Path

_SCRIPT = '#!/bin/sh\nif [ "$1" = pmon ]; then sleep 1; cat "$0.pmon"; else cat "$0.query"; fi\n'


class Smi:
    def __init__(self, folder: Path) -> None:
        self.program = folder / "bin" / "nvidia-smi"
        self.program.parent.mkdir()
        self.program.write_text(_SCRIPT)
        self.program.chmod(0o755)
        self.path = f"{self.program.parent}{os.pathsep}{os.environ['PATH']}"
        """A value for PATH."""

    def show(self, used_bytes: int, free_bytes: int, trainer_percent: int, game_percent: int) -> None:
        query = f"{used_bytes >> 20} MiB, {free_bytes >> 20} MiB, {max(trainer_percent, game_percent)} %\n"
        pmon = (
            "# gpu    pid  type   sm  mem  enc  dec  command\n"
            "    0    900     G    -    -    -    -  Xorg\n"
            f"    0   1000     C  {trainer_percent}   40    -    -  python\n"
            f"    0   2000   C+G  {game_percent or '-'}    -    -    -  game\n"
        )
        for suffix, text in ((".query", query), (".pmon", pmon)):
            (new := self.program.with_suffix(".new")).write_text(text)
            new.replace(self.program.with_suffix(suffix))
