"""Follows a peer's events to tell what it is doing, for the first line of its screen and for `tapestry status`."""

from peers.terminal.figures import format_count
from swarm import events


class Activity:
    """Pass it every event of a peer with `see`, and read `text`."""

    def __init__(self, text: str = "starting", *, has_trainer: bool = True) -> None:
        self.text = text
        self._has_trainer = has_trainer
        self._open_round = 0
        """The round that the node works on, or 0 while that is unknown.

        A trainer names the round of its base, which stays behind after a record without updates.
        """

    def see(self, event: events.AnyEvent, *, is_gateway: bool = False) -> None:
        self._follow_node(event)
        self.text = self._describe(event, is_gateway=is_gateway) or self.text

    def _follow_node(self, event: events.AnyEvent) -> None:
        match event:
            case events.NodeStarted():
                self._has_trainer = not event.is_auxiliary
                self._open_round = 0
            case events.TrainingProgress():
                self._has_trainer = True
            case events.RoundCommitted() | events.RoundRejected() | events.RoundEmpty() | events.RunProgress():
                self._open_round = event.round + 1
            case events.StateReady() | events.RolledBack() | events.Restarted():
                self._open_round = event.round + 1
            case events.CaughtUp() | events.ChainSwitched():
                self._open_round = event.to_round + 1
            case _:
                pass

    def _describe(self, event: events.AnyEvent, *, is_gateway: bool) -> str | None:
        """Return what the peer is doing after an event, or None if the event does not change that."""
        has_trainer = self._has_trainer
        if is_gateway:
            work = "the gateway is ready"  # It may have no job, so it does not claim to train.
        elif has_trainer:
            work = "training"
        else:
            work = "keeping the model until updates are due"

        match event:
            case events.CharterReady():
                return "looking for the Shared Base"
            case events.StateProgress():
                total_mb = event.bytes_total / 1e6
                done = f"{total_mb * event.pieces / max(1, event.pieces_total):,.1f} of {total_mb:,.1f} MB"
                rate = f"{event.bytes_per_s / 1e6:.1f} MB/s from {format_count(event.donors, 'peer')}"
                return f"downloading the Shared Base of round {event.round}: {done}, {rate}"
            case events.StateReady():
                process = "gateway" if is_gateway else "trainer"
                next_step = f"the {process} starts" if has_trainer else work
                return f"has the Shared Base of round {event.round}; {next_step}"
            case events.TrainerReady() | events.CaughtUp() | events.HaltEnded():
                return work
            case events.TrainingProgress():
                return f"round {self._open_round or event.round}: training, {event.tokens:,} tokens so far"
            case events.UpdateReady(tokens=0):
                return f"round {self._open_round or event.round}: nothing trained, waiting for the others"
            case events.UpdateReady():
                return f"round {self._open_round or event.round}: trained, waiting for the others"
            case events.RosterReady():
                return f"round {event.round}: averaging the updates"
            case events.AttemptStarted():
                return f"round {event.round}: looking for the others"
            case events.Reduced():
                return f"round {event.round}: voting"
            case events.RoundInDoubt():
                return f"round {event.round}: asking how the round ended"
            case events.RoundCommitted() | events.RoundRejected() | events.RoundEmpty():
                return f"round {event.round + 1}: {work}"
            case events.HandOverBegan():
                return "stopping: handing this peer's vote over"
            case events.LastSaveBegan():
                return "stopping: saving the checkpoint"
            case events.NodeStopped():
                return "stopping: the trainer writes the model" if has_trainer and not is_gateway else "stopping"
            case _:
                return None
