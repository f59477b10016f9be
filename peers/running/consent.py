"""Tells the user the rung, the placement and what the run's public page will show, and asks before a peer takes part.

Only a terminal is asked. `--yes`, a service and a script get the same lines, and the peer goes on.
"""

from pathlib import Path

import typer

from peers.machine import wear
from peers.machine.fit import Planned
from peers.running.options import Options, typed_name
from peers.running.screen import Screen
from peers.terminal.figures import in_bytes
from swarm import names
from swarm.charter.manifest import Charter
from swarm.storage.disk import replace_file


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


def remember_name(state: Path, text: str | None) -> None:
    """Keeps the name of `join --name` for this start and all later ones. Raises StateError."""
    if (name := typed_name(text)) is not None:
        replace_file(state / names.NAME_FILE, [name.encode()])


def public_lines(state: Path, text: str | None, me: str) -> list[str]:
    """The line for the volunteer, before the question."""
    name, short = names.remembered(state) if text is None else typed_name(text), me[-names.SHORT_ID :]
    if name:
        return [
            f'public: the name "{name}", the id {short}, your country and your credit; --name "" withdraws the name'
        ]
    return [f"public: the id {short}, your country and your credit; --name TEXT adds a name"]
