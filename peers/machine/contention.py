"""Detects when a shared machine's owner needs it, because it runs on battery or another program wants the GPU.

Such a program is typically a game. It shows either in the GPU's utilisation, or as growth of the memory that is not the
trainer's. Windows' driver, which WSL2 uses too, does not attribute memory to processes, so the trainer reports its own
through files, and the rest must be other programs'. On Windows, a full-screen program also counts as a game, even if
the CPU trains. This module does not import torch.

`Contention.watch` polls the machine about once a second. The supervisor reads `Contention.reason`, and pauses the peer
while that is not empty. A *rank* is one of the trainer's processes, of which there is one for each GPU.

A pause goes through these stages:

1. While the trainer runs, the *other* memory is all that is in use minus the trainer's own. Its lowest level so far is
   the *baseline*. The GPU is *wanted* if that memory has grown well above the baseline, or other programs keep it busy.
2. If it is wanted in two polls in a row, the pause begins. Each further such poll moves the pause's end.
3. A game that is idle but keeps its memory also moves the end, for at most `MAX_IDLE_GAME_S`. It shows as memory above
   the *idle level*, which is what the machine uses with neither a trainer nor a game.
"""

import math
import random
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path

from peers.machine import drivers
from peers.machine.battery import is_on_battery
from peers.machine.full_screen import full_screen_program
from peers.machine.nvml import Load, Nvml
from peers.machine.trainer_memory import DRIVER_BYTES
from swarm.clock import pause_s, process_s

REPORT_PREFIX = "reserved-"
"""The prefix of each rank's report, a file with one byte for each KiB that torch holds.

Only its size is read, which can neither block nor give a half-written value.
"""
PAUSE_AFTER_GAME_S = 60.0
"""How long the peer stays paused after a game has ended."""
MAX_IDLE_GAME_S = 900.0
"""How long it stays paused for a program that has become idle, but keeps its memory."""
_GPU_IN_USE = "resting while another program uses the GPU"
_POLL_INTERVAL_S = 1.0
_POLLS_TO_DECIDE = 2
"""A game has to show in this many polls in a row."""
_MAX_TIMEOUTS = 3
"""A driver that is only slow may miss a query. One that misses this many in a row has stopped working."""
_BUSY_PERCENT = 50
_GAME_SHARE = 1 / 16
"""Taking more than this share of a card's memory is the sign of a game."""
_NOISE_SHARE = 1 / 64
"""Taking less than this share never is."""


class Contention:
    """A watcher of the battery, the screen and the GPU. Run `watch` in a thread, since a driver may answer slowly."""

    def __init__(
        self,
        card_bytes: int = 0,
        uuids: Sequence[str] = (),
        is_paused_anyway: Callable[[], bool] = lambda: False,
        root: Path = Path("/"),
    ) -> None:
        """Prepare to watch the trainer's GPUs.

        Args:
            card_bytes: The memory of the trainer's GPU; 0 if the CPU trains.
            uuids: The trainer's NVIDIA cards; empty to watch all.
            is_paused_anyway: Whether the peer is paused for another reason. The GPU is not polled then, because each
                query wakes a laptop's card, which costs several watts.
            root: Where the system's files are looked for.
        """
        self.has_stepped = False
        """Set by the supervisor after the trainer's first step. Until then, its libraries take unreported memory."""
        self._card_bytes = card_bytes
        self._uuids = uuids
        self._has_other_reason_to_pause = is_paused_anyway
        self._root = root
        self._nvml = Nvml(root)

        # The state of polling, which `_poll` keeps.
        self._is_on_battery = False
        self._is_full_screen = False
        self._stale_reports: set[Path] = set()
        """The reports that a killed trainer has left behind."""
        self._timeouts = 0
        """The number of queries in a row that the driver did not answer."""
        self._polls_before_start = 0
        """The polls needed before a trainer may start, after a time in which a game could have begun unseen."""

        # The levels of GPU memory, which the two `observe_...` methods keep. Each is infinite until it is measured.
        self._idle_bytes = math.inf
        """The idle level."""
        self._other_baseline_bytes = math.inf
        """The lowest level of the other memory since the current trainer started."""
        self._last_other_bytes = math.inf
        """The other memory at the previous poll."""

        # The timing of the pause. Both times are minus infinity until the first pause.
        self._was_wanted = False
        """Whether another program wanted the GPU at the previous poll."""
        self._last_wanted_s = -math.inf
        """The last time at which the GPU was wanted in two polls in a row."""
        self._paused_until_s = -math.inf
        """The time until which the peer stays paused."""
        self._pause_length_s = PAUSE_AFTER_GAME_S
        """How long the current pause lasts after the last sign of a game."""
        self._pause_reason = _GPU_IN_USE

    @property
    def reason(self) -> str:
        """Why the peer should pause, or "" if it may work."""
        if self._is_on_battery:
            return "resting while this machine runs on battery"
        if self._timeouts >= _MAX_TIMEOUTS:
            return "resting because NVIDIA's driver has stopped answering: restart the machine"
        if process_s() < self._paused_until_s:
            return self._pause_reason
        if self._polls_before_start and not self._has_other_reason_to_pause():
            return "checking whether another program uses the GPU"
        return ""

    def watch(self, reports: Path, pause_file: Path) -> None:
        """Poll for ever. The ranks' reports are in the folder `reports`, and `pause_file` exists while none runs."""
        builds = drivers.builds()
        is_amd = "ROCm" in builds
        if builds & {"XPU", "MPS"}:
            self._card_bytes = 0  # these GPUs cannot be watched, and an NVIDIA card beside them is not the trainer's

        with closing(self._nvml):
            while True:
                self._poll(reports, pause_file, is_amd=is_amd)

    def _poll(self, reports: Path, pause_file: Path, *, is_amd: bool) -> None:
        """Check the battery, the screen and the GPU once. This takes at least `_POLL_INTERVAL_S`."""
        self._is_on_battery = is_on_battery(self._root)
        self._observe_screen()
        reports_before = _read_reports(reports)
        has_trainer = not pause_file.exists()
        if not has_trainer:
            self._stale_reports = set(reports_before)
            self._forget_trainer()
        # A full screen decides by itself, so a slow driver cannot delay that pause.
        if not self._card_bytes or self._is_on_battery or self._is_full_screen or self._has_other_reason_to_pause():
            self._skip_poll(has_trainer=has_trainer)
            pause_s(_POLL_INTERVAL_S)
            return

        if is_amd:
            cards = drivers.amd_loads(self._root, has_trainer=has_trainer)
        else:
            cards = self._nvidia_loads(has_trainer=has_trainer)
        pause_s(_POLL_INTERVAL_S)
        if cards and has_trainer:
            before_bytes = _sum_reports(reports_before, self._stale_reports)
            after_bytes = _sum_reports(_read_reports(reports), self._stale_reports)
            self.observe_training(cards, [before_bytes, after_bytes])
        elif cards:
            self.observe_paused(cards)
        self._polls_before_start = max(0, self._polls_before_start - 1)

    def _observe_screen(self) -> None:
        """Begin or extend the pause if a program has filled the screen in this poll and the previous one."""
        program = full_screen_program()
        if program and self._is_full_screen:
            # This is in the past tense, because the user has left the game by the time that they read it.
            self._pause_for(f"resting because {program} was in full screen", PAUSE_AFTER_GAME_S)
        self._is_full_screen = bool(program)

    def observe_paused(self, cards: list[Load]) -> None:
        """Take one poll into account while no trainer runs."""
        used_bytes = sum(card.used_bytes for card in cards)
        self._note_demand(cards, has_grown=False)
        self._forget_trainer()
        self._last_other_bytes = used_bytes

        # A game that has become idle still holds its memory, and extends the pause for a limited time.
        holds_memory = used_bytes - self._idle_bytes > _GAME_SHARE * self._card_bytes
        if holds_memory and process_s() < self._last_wanted_s + MAX_IDLE_GAME_S:
            self._extend_pause()
        elif not self._was_wanted:
            self._idle_bytes = used_bytes

    def observe_training(self, cards: list[Load], own_bytes: list[int]) -> None:
        """Take one poll into account while a trainer runs. `own_bytes` are its reports before and after the poll."""
        # The trainer's own memory may have changed during the poll, so that of other programs is known only as a range.
        used_bytes = sum(card.used_bytes for card in cards)
        max_other_bytes = used_bytes - min(own_bytes)
        min_other_bytes = used_bytes - max(own_bytes)

        # Each bound is used where it errs against seeing a game: the upper for the baseline, the lower for the growth.
        self._update_baseline(max_other_bytes, card_count=len(cards))
        growth_bytes = min_other_bytes - self._other_baseline_bytes
        self._note_demand(cards, has_grown=growth_bytes > self._growth_threshold_bytes(cards))

    def _update_baseline(self, other_bytes: int, card_count: int) -> None:
        """Lower the baseline if the other memory has been below it in this poll and the previous one."""
        # The reports may miss a change in the trainer's memory, so a single low reading is not believed.
        two_poll_max_bytes = max(self._last_other_bytes, other_bytes)
        self._last_other_bytes = other_bytes

        # Before the first step, leave space for what the trainer's libraries will still take.
        expected_growth_bytes = 0 if self.has_stepped else card_count * DRIVER_BYTES
        self._other_baseline_bytes = min(self._other_baseline_bytes, two_poll_max_bytes + expected_growth_bytes)

        # The idle level is measured during pauses. Until there has been one, this is the best estimate.
        if math.isinf(self._idle_bytes):
            self._idle_bytes = two_poll_max_bytes

    def _growth_threshold_bytes(self, cards: list[Load]) -> float:
        """Return by how much the other memory must grow to be the sign of a game."""
        usual_bytes = _GAME_SHARE * self._card_bytes
        free_bytes = min(card.free_bytes for card in cards)
        if free_bytes >= usual_bytes:
            return usual_bytes
        # On a nearly full card a game cannot take that much, so less has to count, as long as it is more than noise.
        return max(_NOISE_SHARE * self._card_bytes, free_bytes)

    def _skip_poll(self, *, has_trainer: bool) -> None:
        """Let the card sleep. A game could begin unseen meanwhile, so no trainer starts before new polls."""
        self._nvml.close()
        self._was_wanted = False
        if self._card_bytes and not has_trainer:
            self._polls_before_start = _POLLS_TO_DECIDE

    def _nvidia_loads(self, *, has_trainer: bool) -> list[Load]:
        """Return the load of the trainer's cards, or nothing if they are powered down or the driver does not answer."""
        if drivers.are_nvidia_cards_suspended(self._root):  # so no program uses them
            self._nvml.close()
            self._timeouts = 0
            return []
        answer = self._nvml.loads(self._uuids, has_trainer=has_trainer)
        self._timeouts = self._timeouts + 1 if answer.problem == "timeout" else 0
        return list(answer.loads)

    def _forget_trainer(self) -> None:
        self.has_stepped = False
        self._other_baseline_bytes = math.inf

    def _note_demand(self, cards: list[Load], *, has_grown: bool) -> None:
        """Begin or extend the pause if another program has wanted the GPU in this poll and the previous one."""
        is_wanted = has_grown or any(card.busy_percent >= _BUSY_PERCENT for card in cards)
        if is_wanted and self._was_wanted:
            self._pause_for(_GPU_IN_USE, self._choose_pause_length_s())
        self._was_wanted = is_wanted

    def _pause_for(self, reason: str, length_s: float) -> None:
        self._pause_reason = reason
        self._pause_length_s = length_s
        self._last_wanted_s = process_s()
        self._extend_pause()

    def _choose_pause_length_s(self) -> float:
        """Return the length of the pause that begins or continues now."""
        since_last_pause_s = process_s() - self._paused_until_s
        if since_last_pause_s <= 0:  # That pause still lasts, and keeps its length.
            return self._pause_length_s
        if since_last_pause_s >= MAX_IDLE_GAME_S:
            return PAUSE_AFTER_GAME_S
        # A new pause so soon may mean that two users' peers mistake each other for a game. Without a random delay,
        # they would leave and return together for ever.
        return PAUSE_AFTER_GAME_S * random.uniform(1, 3)

    def _extend_pause(self) -> None:
        """Stay paused for one pause's length from now."""
        self._paused_until_s = process_s() + self._pause_length_s


def _read_reports(folder: Path) -> dict[Path, int]:
    """Return the bytes that each rank reports."""
    with suppress(OSError):  # a new trainer empties the folder
        return {path: 1024 * path.lstat().st_size for path in folder.glob(f"{REPORT_PREFIX}*")}
    return {}


def _sum_reports(reports: dict[Path, int], stale: set[Path]) -> int:
    return sum(size for path, size in reports.items() if path not in stale)
