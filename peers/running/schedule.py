"""Starts a peer whenever this machine is free, and stops it whenever the machine is needed for something else.

The machine *idles*, which means that it runs no peer, for any of these reasons:

- The user has typed `tapestry pause` (`pausing.py`).
- The machine is about to suspend or shut down (`PowerManager`).
- The traffic of `--monthly-gb` or a month's disk writes (`WriteCap`) are used up, or the time is outside `--hours`.
- Another program, such as a game, needs the machine (`Contention`).
- The run has been resting for a while (`OfflineRest`).

A peer that stops leaves the run. If it is a voter, its node first *hands over* its vote, which can take a round.
A game makes a *short stop*, which writes no checkpoint: the schedule holds that in memory for the next peer.
If data is withdrawn, the peer is killed instead, so that nothing more leaves, and starts again without that data.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from peers.machine.contention import Contention
from peers.running import pausing, status
from peers.running.offline_rest import OfflineRest
from peers.running.pausing import Hours, IdleCause
from peers.running.power.manager import PowerManager
from peers.running.supervisor import Peer
from peers.running.withdrawals import WithdrawalWatch
from peers.running.write_cap import WriteCap
from peers.terminal.figures import format_size
from swarm.clock import pause_s, unix_s
from swarm.errors import StateError
from swarm.node.lifecycle import cgroup
from swarm.node.lifecycle.data_cap import DataCap
from swarm.storage.memory_checkpoint import KeptCheckpoint, announce_short_stop

FREE_WITHIN_S = 3.0
"""A paused trainer has this long to end its step. Then it is killed, which frees the accelerator's memory."""
_POLL_INTERVAL_S = 0.25
_CHECKPOINT_MEMORY_SHARE = 0.8
"""The share of the free memory that a checkpoint may take. Its node frees more than that a moment later."""
_HARD_STOP_SHARE = 0.99
"""The fraction of the data cap at which the peer stops even in the middle of handing its vote over to other peers."""


class Schedule:
    """Runs a peer whenever this machine is free.

    `run` blocks until the last round or until `stop`, which a signal handler may call.

    Args:
        state: The peer's state folder.
        hours: The daily span of `--hours`, or None to work at any time.
        show_idle: Displays what the machine does while no peer runs.
        resume_command: The command line that ends a pause of this peer.
        cap: The traffic limit of `--monthly-gb`, if any.
    """

    def __init__(
        self,
        state: Path,
        hours: Hours | None,
        show_idle: Callable[[str], None],
        resume_command: str,
        cap: DataCap | None = None,
    ) -> None:
        self._state = state
        self._hours = hours
        self._show_idle = show_idle
        self._resume_command = resume_command
        self._cap = cap
        self.write_cap = WriteCap(state)
        self.contention = Contention()
        """Reports when another program, such as a game, needs the machine. The caller may replace these three."""
        self.rest = OfflineRest()
        self.power = PowerManager()
        self.withdrawals: WithdrawalWatch | None = None
        """The caller sets this if the peer trains on a data folder."""
        self._peer: Peer | None = None
        self._kept_checkpoint: KeptCheckpoint | None = None
        """The checkpoint of a short stop, while no peer runs."""
        self._is_stopped = False
        """Whether the user has stopped the peer for good."""
        self._is_leaving_to_idle = False
        """Whether the schedule has told the current peer to stop, and will start another one later."""

    @property
    def is_killing_peer(self) -> bool:
        """Whether data has been withdrawn since the current peer started, which is therefore being killed."""
        with suppress(StateError):  # The node cannot read the list either, and lets no update out.
            return self.withdrawals is not None and self.withdrawals.has_changed()
        return False

    def stop(self) -> None:
        """Stop the peer for good. A second call stops it at once."""
        # A peer that is already leaving would take the first Ctrl+C for a second one, and cut its hand-over off.
        is_already_leaving = self._is_leaving_to_idle and not self._is_stopped
        self._is_stopped = True
        if self._peer is not None and not is_already_leaving:
            self._peer.stop(self.power.trainer_limit_on_stop_s)

    def reason_to_idle(self) -> str:
        """Return why this machine may not work now, or an empty string if it may."""
        cause = self.idle_cause()
        pausing.save_idle_cause(self._state, cause)
        if pausing.is_paused(self._state):
            return f"paused: this machine is free; `{self._resume_command}` resumes it"
        return self.power.reason or cause.reason

    def idle_cause(self) -> IdleCause:
        """Return the reason to idle that a cap, the hours, a resting run or a game gives, which may be none."""
        cause = self._cause_from_options()
        return IdleCause(self.rest.reason or self.contention.reason) if cause is None else cause

    def is_off_duty(self) -> bool:
        """Return whether the peer idles for any other reason than `contention`, and so whatever its GPU does."""
        if pausing.is_paused(self._state) or self.power.reason or self.rest.reason:
            return True
        return self._cause_from_options() is not None

    def _cause_from_options(self) -> IdleCause | None:
        """Return the reason to idle that `--monthly-gb`, `--hours` or the cap on disk writes gives now, if any."""
        if self._cap is not None:
            try:
                day = self._cap.resume_date()
            except StateError as error:
                return IdleCause(f"resting: {error}")
            if day:
                size = format_size(self._cap.monthly_bytes)
                return IdleCause(f"resting until {day}: the {size} of --monthly-gb are used up", until=str(day))

        if self._hours is not None and not self._hours.includes(datetime.fromtimestamp(unix_s())):
            start = f"{self._hours.begin:%H:%M}"
            return IdleCause(f"resting until {start}: its hours are {self._hours}", until=start)
        return self.write_cap.cause()

    def run(self, first: Peer | None, new_peer: Callable[[], Peer]) -> Path | None:
        """Run `first`, and a new peer after each idle period. Return the folder of the exported Shared Base, if any.

        The errors are those of `Peer.run`.
        """
        self._peer = first
        exported = None
        while not self._is_stopped:
            if self._peer is not None:
                pausing.save_idle(self._state, idle=False)
                has_left_to_idle = self._run_peer(self._peer)
                exported = self._peer.exported
                if not has_left_to_idle or self._is_stopped:
                    break
                pausing.save_idle(self._state, idle=True)
                self._peer = None
                continue

            if self._kept_checkpoint is not None and self.is_off_duty():
                self._save_kept_checkpoint()  # The PC may be switched off before it works again.
            if self.withdrawals is not None:
                self.withdrawals.follow()
            if not pausing.is_paused(self._state) and self._cause_from_options() is None:
                self.rest.ask_if_due()
            reason = self.reason_to_idle()
            if reason:
                self._show_idle(reason)
                status.save_idle_reason(self._state, reason)
                pause_s(_POLL_INTERVAL_S)
            else:
                self._show_idle("starting")
                status.save_idle_reason(self._state, "")
                self._peer = new_peer()

        # Whoever stops a peer and types its command again wants the machine to work.
        pausing.resume(self._state)
        self._save_kept_checkpoint()
        return exported

    def _save_kept_checkpoint(self) -> None:
        kept = self._kept_checkpoint
        self._kept_checkpoint = None
        if kept is not None:
            self._show_idle("saving the model")
            with suppress(StateError):  # As after a crash, the next peer then gets the state from the others.
                kept.save(self._state)

    def _run_peer(self, peer: Peer) -> bool:
        """Run one peer to its end, and return whether it ended only because the machine has to idle."""
        peer.kept_checkpoint = self._kept_checkpoint
        self._kept_checkpoint = None
        has_ended = threading.Event()
        threading.Thread(target=self._stop_when_idle_is_due, args=(peer, has_ended), daemon=True).start()
        if self.withdrawals is not None:
            threading.Thread(target=self._kill_on_withdrawal, args=(peer, has_ended), daemon=True).start()
        try:
            with self.power.keeping_awake_for(peer, may_sleep=lambda: status.is_run_resting(self._state)):
                peer.run()
        finally:
            has_ended.set()
        self._kept_checkpoint = peer.kept_checkpoint

        has_left_to_idle = self._is_leaving_to_idle
        self._is_leaving_to_idle = False
        return has_left_to_idle

    def _kill_on_withdrawal(self, peer: Peer, has_ended: threading.Event) -> None:
        """Wait in a thread until data is withdrawn, and then kill the peer. To the run, that is a short crash."""
        while not has_ended.wait(_POLL_INTERVAL_S):
            if self.is_killing_peer:
                self._is_leaving_to_idle = True
                peer.set_stop_timeouts(trainer_limit_s=0, node_limit_s=0)
                peer.stop()
                return

    def _stop_when_idle_is_due(self, peer: Peer, has_ended: threading.Event) -> None:
        """Wait in a thread for a reason to idle, then stop the peer and follow it until it has ended."""
        while not self.reason_to_idle() or self._is_stopped:
            if has_ended.wait(_POLL_INTERVAL_S):
                return

        # A person or a game is waiting for the machine, so the trainer gets little time. Otherwise it ends its step.
        is_machine_wanted = pausing.is_paused(self._state) or self.contention.reason
        self._is_leaving_to_idle = True
        if self.contention.reason and not self.is_off_duty():
            announce_short_stop(self._state, _memory_for_checkpoint_bytes())
            peer.stop(0.0)  # With any time, the trainer would begin to write its optimizer's state and the model.
        else:
            peer.stop(FREE_WITHIN_S if is_machine_wanted else None)

        # Report the machine as free as soon as the trainer is gone, because a voter's node may hand over for longer.
        # On a busy machine, even a killed trainer takes seconds to end.
        while is_machine_wanted and not has_ended.wait(_POLL_INTERVAL_S):
            if peer.is_machine_free:
                pausing.save_idle(self._state, idle=True)
                break

        # Leaving the run takes traffic too, so keep watching the data cap until the peer has ended.
        with suppress(StateError):
            while self._cap is not None and not has_ended.wait(_POLL_INTERVAL_S):
                if self._cap.used_bytes() >= _HARD_STOP_SHARE * self._cap.monthly_bytes:
                    peer.stop()  # This second call ends it at once.


def _memory_for_checkpoint_bytes() -> int:
    with suppress(OSError):
        return round(_CHECKPOINT_MEMORY_SHARE * cgroup.memory().free_bytes())
    return 0
