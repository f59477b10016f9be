"""Prints a bootstrap node's messages and events on stderr. Its stdout has only the command's result."""

import sys

from peers.terminal.wrapping import wrap_for_terminal
from swarm import events
from swarm.telemetry import waiting

_ROUTINE_STYLES = ("", "dim")
_NEWS = (events.Note, events.DocumentTaken, events.NodeStopped)
"""Events that an operator wants to see although they are no warnings."""


def print_line(text: str) -> None:
    """Print a message for the person who runs the node."""
    print(wrap_for_terminal(text, sys.stderr), file=sys.stderr, flush=True)


class ServerLog:
    """Prints the events of the node `own_id`. Unless it is verbose, it leaves out the routine of a healthy run."""

    def __init__(self, own_id: str, *, is_verbose: bool) -> None:
        self._own_id = own_id
        self._is_verbose = is_verbose
        self._awaited: events.MembersAwaited | None = None
        """The members and signatures that the run was last waiting for."""
        self._new_voters: events.VotersChanged | None = None
        """A change of the voters that has not been printed yet."""

    def see(self, event: events.AnyEvent) -> None:
        """Print an event, if it is of interest to people."""
        match event:
            case events.NodeStarted() | events.CharterReady():
                pass  # the invite follows
            case events.MembersAwaited():
                for line in waiting.describe_news(self._awaited, event, waiting.HOW_TO_SIGN):
                    print_line(line)
                self._awaited = event
            case events.FrameRefused():  # with the whole id, which a ban needs
                print_line(f"refused a frame of {event.peer}: {event.reason}")
            case events.LedgerForked():
                print_line(f"the ledger of {event.peer} is not the one it had signed: {event.reason}")
            # Every server is the only voter until peers come, so that is worth a warning only once they train.
            case events.VotersChanged() if not self._is_verbose:
                self._new_voters = event
            case events.RoundCommitted() if self._new_voters is not None:
                self._print(self._new_voters)
                self._new_voters = None
                self._print(event)
            case _:
                self._print(event)

    def _print(self, event: events.AnyEvent) -> None:
        from peers.running.messages import describe_event, replace_own_id

        for text, style in describe_event(event):
            is_routine = style in _ROUTINE_STYLES and not isinstance(event, _NEWS)
            if self._is_verbose or not is_routine:
                print_line(replace_own_id(self._own_id, text))
