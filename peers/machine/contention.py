"""Tells when a shared machine's owner needs it: it runs on battery, or a game wants the GPU. Imports no torch.

Under WSL2 the driver names no process's memory. So the trainer reports its own, and the rest is other programs'.
"""

import math
import random
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path

from peers.machine import drivers
from peers.machine.battery import is_on_battery
from peers.machine.nvml import Load, Nvml
from peers.machine.trainer_memory import DRIVER_BYTES
from swarm.clock import pause_s, process_s

RESERVED = "reserved-"
"""Each rank has such a file, with a byte for each KiB of torch's. Reading only its size cannot block or tear."""
CALM_S, HELD_S = 60.0, 900.0
"""A rest ends so long after a game has ended, or after an idle program has taken memory that it keeps."""
_LOOK_EVERY_S = 1.0
_LOOKS_TO_DECIDE = 2
"""A game shows in two looks in a row."""
_MAX_TIMEOUTS = 3
"""A driver that is only slow may miss a query. One that misses this many in a row has stopped working."""
_BUSY_PERCENT = 50
_OF_A_GAME, _NOISE = 1 / 16, 1 / 64
"""Shares of a card's memory."""


class Contention:
    """Watches the battery and the GPU. Run `watch` in a thread, since a driver may take seconds to answer."""

    def __init__(
        self,
        card_bytes: int = 0,
        uuids: Sequence[str] = (),
        is_paused_anyway: Callable[[], bool] = lambda: False,
        root: Path = Path("/"),
    ) -> None:
        """
        Args:
            card_bytes: The memory of the trainer's GPU; 0 if the CPU trains.
            uuids: The trainer's NVIDIA cards; empty to watch all.
            rests_anyway: Whether the peer has another reason to rest, such as a pause. The GPU is left alone then,
                because each query wakes a laptop's card, which costs several watts.
            root: Where the system's files are looked for.
        """
        self.has_stepped = False
        """Whether the trainer has made a step. Until then its libraries still grow, beside torch's memory."""
        self._card_bytes = card_bytes
        self._uuids = uuids
        self._rests_anyway = is_paused_anyway
        self._root = root
        self._nvml = Nvml(root)
        self._timeouts = 0
        """Queries in a row that the driver did not answer."""
        self._looks_due = 0
        """Looks until a trainer may start, after a time in which a game could have begun unseen."""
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
        if self._timeouts >= _MAX_TIMEOUTS:
            return "resting because NVIDIA's driver has stopped answering: restart the machine"
        if process_s() < self._until_s:
            return "resting while another program uses the GPU"
        if self._looks_due and not self._rests_anyway():
            return "checking whether another program uses the GPU"
        return ""

    def watch(self, reports: Path, rests: Path) -> None:
        """Watch for ever. The ranks' files are in `reports`, and the file `rests` exists while there is no trainer."""
        builds = drivers.builds()
        is_amd = "ROCm" in builds
        if builds & {"XPU", "MPS"}:
            self._card_bytes = 0  # these GPUs cannot be watched, and an NVIDIA card beside them is not the trainer's
        stale: set[Path] = set()
        with closing(self._nvml):
            while True:
                self._is_on_battery = is_on_battery(self._root)
                before = _reported(reports)
                is_resting = rests.exists()
                if is_resting:
                    stale = set(before)  # a killed trainer leaves its files
                    self._forget_trainer()
                if not self._card_bytes or self._is_on_battery or self._rests_anyway():
                    self._leave_alone(is_resting=is_resting)
                    pause_s(_LOOK_EVERY_S)
                    continue
                if is_amd:
                    cards = drivers.amd_loads(self._root, has_trainer=not is_resting)
                else:
                    cards = self._nvidia_loads(has_trainer=not is_resting)
                pause_s(_LOOK_EVERY_S)
                if cards and is_resting:
                    self.observe_paused(cards)
                elif cards:
                    both = before, _reported(reports)
                    self.observe_training(cards, [sum(each[path] for path in each.keys() - stale) for each in both])
                self._looks_due = max(0, self._looks_due - 1)

    def _leave_alone(self, *, is_resting: bool) -> None:
        """Skip a look at the GPU."""
        self._nvml.close()
        self._was_wanted = False
        if self._card_bytes and is_resting:
            self._looks_due = _LOOKS_TO_DECIDE

    def _nvidia_loads(self, *, has_trainer: bool) -> list[Load]:
        """Return the load of the trainer's cards; empty if they are powered down, or if the driver does not tell."""
        if drivers.are_nvidia_cards_suspended(self._root):  # so no program uses them
            self._nvml.close()
            self._timeouts = 0
            return []
        answer = self._nvml.loads(self._uuids, has_trainer=has_trainer)
        self._timeouts = self._timeouts + 1 if answer.problem == "timeout" else 0
        return list(answer.loads)

    def _forget_trainer(self) -> None:
        self.has_stepped = False
        self._usual_bytes = math.inf

    def observe_paused(self, cards: list[Load]) -> None:
        used_bytes = sum(card.used_bytes for card in cards)
        self._note(cards, has_grown=False)
        self._forget_trainer()
        self._last_bytes = used_bytes
        is_held = used_bytes - self._idle_bytes > _OF_A_GAME * self._card_bytes
        if is_held and process_s() < self._wanted_s + HELD_S:
            self._until_s = process_s() + self._calm_s
        elif not self._was_wanted:
            self._idle_bytes = used_bytes

    def observe_training(self, cards: list[Load], own_bytes: list[int]) -> None:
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
