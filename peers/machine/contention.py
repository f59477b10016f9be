"""Tells when a shared machine's owner needs it: it runs on battery, or a game wants the GPU. Imports no torch.

Under WSL2 the driver names no process's memory. So the trainer reports its own, and the rest is other programs'.
"""

import math
import random
from contextlib import suppress
from pathlib import Path

import psutil

from peers.machine import drivers, nvidia
from peers.machine.nvidia import Load
from peers.machine.trainer_memory import DRIVER_BYTES
from swarm.clock import pause_s, process_s

RESERVED = "reserved-"
"""Each rank has such a file, with a byte for each KiB of torch's. Reading only its size cannot block or tear."""
CALM_S, HELD_S = 60.0, 900.0
"""A rest ends so long after a game has ended, or after an idle program has taken memory that it keeps."""
_LOOK_EVERY_S = 1.0
_BUSY_PERCENT = 50
_OF_A_GAME, _NOISE = 1 / 16, 1 / 64
"""Shares of a card's memory."""


class Contention:
    """Run `watch` in a thread, since a driver may take seconds to answer."""

    def __init__(self, card_bytes: int = 0) -> None:
        self.has_stepped = False
        """Whether the trainer has made a step. Until then its libraries still grow, beside torch's memory."""
        self._card_bytes = card_bytes
        self._idle_bytes = self._usual_bytes = self._last_bytes = math.inf
        """The memory that is not torch's: without a trainer, the least beside one, and at the last look."""
        self._wanted_s = self._until_s = -math.inf
        self._calm_s = CALM_S
        self._was_wanted = self._is_on_battery = False

    @property
    def reason(self) -> str:
        """Why the peer should rest; empty if it may work."""
        if self._is_on_battery:
            return "resting while this machine runs on battery"
        return "resting while another program uses the GPU" if process_s() < self._until_s else ""

    def watch(self, reports: Path, rests: Path) -> None:
        """The ranks' files are in `reports`, and the file `rests` exists while there is no trainer."""
        loads = drivers.amd_loads if "ROCm" in drivers.builds() else nvidia.loads
        stale: set[Path] = set()
        while True:
            with suppress(OSError, ValueError, NotImplementedError):
                self._is_on_battery = getattr(psutil.sensors_battery(), "power_plugged", None) is False
            before, is_resting = _reported(reports), rests.exists()
            stale = set(before) if is_resting else stale  # a killed trainer leaves its files
            cards = loads(has_trainer=not is_resting) if self._card_bytes else []
            pause_s(_LOOK_EVERY_S)
            if cards and is_resting:
                self.see_at_rest(cards)
            elif cards:
                both = before, _reported(reports)
                self.see_at_work(cards, [sum(each[path] for path in each.keys() - stale) for each in both])

    def see_at_rest(self, cards: list[Load]) -> None:
        used_bytes = sum(card.used_bytes for card in cards)
        self._note(cards, has_grown=False)
        self.has_stepped, self._usual_bytes, self._last_bytes = False, math.inf, used_bytes
        is_held = used_bytes - self._idle_bytes > _OF_A_GAME * self._card_bytes
        if is_held and process_s() < self._wanted_s + HELD_S:
            self._until_s = process_s() + self._calm_s
        elif not self._was_wanted:
            self._idle_bytes = used_bytes

    def see_at_work(self, cards: list[Load], own_bytes: list[int]) -> None:
        """`own_bytes` are the reports before and after the look. They may miss a peak, so two looks must agree."""
        used_bytes, card_bytes = sum(card.used_bytes for card in cards), self._card_bytes
        others_bytes, self._last_bytes = max(self._last_bytes, used_bytes - min(own_bytes)), used_bytes - min(own_bytes)
        if math.isinf(self._idle_bytes):  # the peer has not rested yet
            self._idle_bytes = others_bytes
        to_come_bytes = 0 if self.has_stepped else len(cards) * DRIVER_BYTES
        self._usual_bytes = min(self._usual_bytes, others_bytes + to_come_bytes)
        # On a nearly full card a game cannot take much, so less must do as a sign.
        sign_bytes = min(_OF_A_GAME * card_bytes, max(_NOISE * card_bytes, min(card.free_bytes for card in cards)))
        self._note(cards, has_grown=used_bytes - max(own_bytes) - self._usual_bytes > sign_bytes)

    def _note(self, cards: list[Load], *, has_grown: bool) -> None:
        is_wanted = has_grown or any(card.busy_percent >= _BUSY_PERCENT for card in cards)
        if is_wanted and self._was_wanted:
            # Two users' peers take each other for a game, and would leave and return together for ever.
            if (worked_s := process_s() - self._until_s) > 0:
                self._calm_s = CALM_S * (random.uniform(1, 3) if worked_s < HELD_S else 1)
            self._wanted_s, self._until_s = process_s(), process_s() + self._calm_s
        self._was_wanted = is_wanted


def _reported(reports: Path) -> dict[Path, int]:
    with suppress(OSError):  # a new trainer empties the folder
        return {path: 1024 * path.lstat().st_size for path in reports.glob(f"{RESERVED}*")}
    return {}
