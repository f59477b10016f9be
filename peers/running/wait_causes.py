"""Follows a peer's events to tell what it is waiting for, for its screen and for `tapestry status`.

Each wait has a *kind*, and a *cause*, which is a sentence for the user. The trainer may wait for these kinds:

    rest       the run has trained on its planned tokens
    budget     its privacy budget is spent
    files      text or weights have not arrived
    trainer    it is busy with something other than steps

The node may wait for these:

    halt       it has evidence that the run has gone wrong, which hides all other causes
    members    too few members run a peer for a secure sum, or for a quorum that tolerates faults
    updates    too few members have brought an update for one, which shows sooner than that their peers are gone
    quorum     too few voters are present
    peer       another peer has failed or does not answer
    clock      this machine's clock is wrong, so peers may not find it
"""

from peers.running.messages import describe_event, short_id
from swarm import events
from swarm.telemetry import waiting, warnings
from swarm.text.names import format_names, shorten_peer_ids


class WaitCauses:
    """Tracks what a peer is waiting for.

    A cause stays until an event proves that the wait is over, or until a newer cause of the same kind replaces it.
    """

    def __init__(self) -> None:
        self._causes: dict[str, str] = {}
        """The current cause of each kind. See `Note.holds_up`."""
        self._repeats: dict[str, str] = {}
        """For each corpus, why its text is being repeated, or an empty string."""
        self._has_base = False
        self._absent_members: tuple[str, ...] = ()

    @property
    def is_blocked(self) -> bool:
        """Whether the peer knows that no round can be committed, unless somebody comes back or steps in."""
        return bool(self._first_cause("halt", "members", "quorum"))

    @property
    def is_trainer_held_up(self) -> bool:
        """Whether the trainer is busy with something other than steps, or lacks files."""
        return bool(self._first_cause("files", "trainer"))

    def status_line(self, activity: str) -> str:
        """Return the causes of the current waits, or the activity if nothing holds it up."""
        if "halt" in self._causes:
            return self._causes["halt"]

        # The node knows why files do not come, while the trainer only knows that it waits for them.
        trainer_cause = self._first_cause("rest", "budget", "files", "trainer")
        node_cause = self._first_cause("members", "quorum", "updates", "peer")

        parts = [node_cause, trainer_cause] if node_cause or trainer_cause else [activity]
        # A clock may be off by minutes without harm, so it is named only beside another wait for peers.
        if node_cause or not self._has_base:
            parts.append(self._first_cause("clock"))
        parts += self._repeats.values()
        return "; ".join(part for part in parts if part)

    def _first_cause(self, *kinds: str) -> str:
        for kind in kinds:
            if self._causes.get(kind):
                return self._causes[kind]
        return ""

    def see(self, event: events.AnyEvent) -> None:
        """Update the causes with an event."""
        match event:
            case events.Note(text=warnings.CLOCK_AGREES):
                self._end("clock")
            case events.Note() if event.holds_up:
                self._causes[event.holds_up] = shorten_peer_ids(event.text)
            case events.RunHalted():
                self._causes["halt"] = warnings.halted(event.round, event.reason, event.evidence)
            case events.HaltEnded():
                self._end("halt", "peer", "quorum")
            case events.RestBegan():
                self._causes["rest"] = warnings.RUN_RESTS
            case events.RestEnded() | events.NodeStarted():
                self._end("rest")
            case events.ClockWrong():
                self._causes["clock"] = warnings.clock_error(event.ahead_s)
            case events.PrivacyBudgetSpent():
                self._causes["budget"] = "trains no more: the privacy budget is spent"
            case events.MembersAwaited():
                self._causes["members"] = waiting.describe_pause(event)
                self._absent_members = event.absent
                self._end("updates")
            case events.QuorumMissing() | events.IslandBegan():
                self._causes["quorum"] = self._describe_missing_quorum(event)
            case events.RoundAborted() if event.reason.endswith(waiting.NEEDS_THREE_MEMBERS):
                self._causes["updates"] = event.reason
            case events.RoundAborted():
                reason = shorten_peer_ids(event.reason)
                self._causes["peer"] = f"round {event.round}: trying again, attempt {event.attempt}: {reason}"
            case events.TrainerSetUp() | events.TrainerReady() | events.TrainingProgress():
                self._end("files", "trainer")
            case events.UpdateReady() if event.steps:
                self._end("files", "trainer")
            case events.TextSupply():
                text, _ = describe_event(event)[0]
                self._repeats[event.corpus] = text if event.cause else ""
            case events.ShardReady():
                self._end("files")
            case events.StateProgress():
                self._end("peer")
            case events.StateReady() | events.CaughtUp() | events.ChainSwitched() | events.Restarted():
                self._has_base = True
                self._end("peer", "quorum", "updates")
            case events.RosterReady() | events.IslandEnded() | events.RoundEmpty():
                self._end("peer", "quorum")
            case events.RoundCommitted() | events.RoundRejected():
                self._end("peer", "quorum", "updates", "members")
            case events.HandOverBegan() | events.NodeStopped():
                self._causes.clear()
            case _:
                pass

    def _describe_missing_quorum(self, event: events.QuorumMissing | events.IslandBegan) -> str:
        if self._absent_members:
            return waiting.waiting_for(self._absent_members, f"too few voters are here to agree on round {event.round}")
        missing = format_names(map(short_id, event.missing))
        return f"round {event.round}: no quorum, waiting for voters to come back: {missing}"

    def _end(self, *kinds: str) -> None:
        for kind in kinds:
            self._causes.pop(kind, None)
