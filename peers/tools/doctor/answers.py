"""Findings about this machine's clock and reachability, from the answers of other peers."""

from collections.abc import Sequence

from peers.tools.doctor.finding import Finding, good, note, wrong
from swarm import events
from swarm.node.discovery.clocks import MAX_ERROR_S


def clock(heard: Sequence[events.AnyEvent], answers: int) -> Finding:
    """The finding from a `ClockCheck`'s events. `answers` is the number of peers that answered."""
    if not answers:
        return note("clock", "nobody said what time it is", "join through a peer of this version")
    for event in heard:
        if isinstance(event, events.ClockWrong):
            which = "ahead of" if event.ahead_s > 0 else "behind"
            found = f"{abs(event.ahead_s):.0f} s {which} {'theirs' if answers > 1 else 'theirs, or theirs is wrong'}"
            return wrong("clock", found, "`timedatectl set-ntp true`, or set it by hand (`date -s`)")
    return good("clock", f"within {MAX_ERROR_S:.0f} s of theirs")


def reachability(heard: Sequence[events.AnyEvent]) -> Finding:
    """The finding from the events of a `Reaching`."""
    for event in heard:
        if isinstance(event, events.Reachable):
            if event.how == "direct":
                return good("reachability", f"others can dial this machine at {event.host}")
            if event.proxy:
                remedy = "it takes part through an auxiliary peer that the proxy lets it reach, and owns no chunk"
                return note("reachability", f"this machine goes through the proxy {event.proxy}", remedy)
            if event.how == "behind NAT":
                remedy = "it takes part, and owns no chunk; `tapestry join` names the TCP port to open in the router"
                return note("reachability", f"others cannot dial {event.host}", remedy)
    return note("reachability", "no other machine dialled back", "--join a peer on another machine")
