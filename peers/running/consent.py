"""Tells the user the rung and the placement, and asks before a peer takes part.

Only a terminal is asked. `--yes`, a service and a script get the same lines, and the peer goes on.
"""

import typer

from peers.machine import wear
from peers.machine.fit import Planned
from peers.running.options import Options
from peers.running.screen import Screen
from peers.terminal.figures import in_bytes
from swarm.charter.manifest import Charter


def tell(charter: Charter, planned: Planned, screen: Screen) -> None:
    needs = planned.needs(charter)
    screen.rung = needs.rung or ""
    for text, style in wear.lines(needs, wear.least_round_s(charter, needs, planned.room.link_bps)):
        screen.say(text, style)


def ask(options: Options, charter: Charter, planned: Planned, screen: Screen) -> None:
    """Ends the command if the user declines. Without an invite, only heavy writes are worth a question."""
    needs = planned.needs(charter)
    round_s = wear.least_round_s(charter, needs, planned.room.link_bps)
    is_heavy = wear.is_heavy(needs, round_s)
    if not screen.asks or not (is_heavy or options.invited):
        return
    cost = f", and write up to {in_bytes(wear.file_bytes_a_day(needs, round_s))} a day to this disk" if is_heavy else ""
    if not typer.confirm(f"take part{cost}?", default=not is_heavy, err=options.as_json):
        raise typer.Exit
