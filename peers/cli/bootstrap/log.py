"""Prints a bootstrap node's messages and events on stderr. Its stdout has only the command's result."""

import sys

from peers.terminal.wrapping import wrap_for_terminal
from swarm import events
from swarm.telemetry import waiting


def print_line(text: str) -> None:
    """Print a message for the person who runs the node."""
    print(wrap_for_terminal(text, sys.stderr), file=sys.stderr, flush=True)


def log_event(own_id: str, event: events.AnyEvent) -> None:
    """Print an event of the node with this id, if it is of interest to people."""
    from peers.running.messages import describe_event, replace_own_id

    match event:
        case events.NodeStarted() | events.CharterReady():
            pass  # the invite follows
        case events.FrameRefused():  # with the whole id, which a ban needs
            print_line(f"refused a frame of {event.peer}: {event.reason}")
        case events.LedgerForked():
            print_line(f"the ledger of {event.peer} is not the one it had signed: {event.reason}")
        case _:
            for text, _ in describe_event(event):
                print_line(replace_own_id(own_id, text))


class AwaitedLog:
    """Prints each change in the members and signatures that the run is waiting for."""

    def __init__(self) -> None:
        self._awaited: events.MembersAwaited | None = None

    def see(self, event: events.AnyEvent) -> None:
        if isinstance(event, events.MembersAwaited):
            for line in waiting.describe_news(self._awaited, event, waiting.HOW_TO_SIGN):
                print_line(line)
            self._awaited = event
