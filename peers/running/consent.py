"""Asks before a peer takes part, and remembers the answer, so that the same line asks only once.

Only a terminal is asked. `--yes`, a service and a script get the same lines, and the peer goes on.
"""

import hashlib
from pathlib import Path

import typer

from peers.machine import wear
from peers.machine.fit import Planned
from peers.running.options import PeerOptions, parse_display_name
from peers.running.screen import Screen
from peers.terminal.figures import format_size
from peers.terminal.wrapping import clip_to_width
from swarm.charter.manifest import Charter
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.storage.disk import replace_file
from swarm.text import display_names


def report_disk_wear(charter: Charter, planned: Planned, screen: Screen) -> None:
    needs = planned.needs(charter)
    screen.memory_mode = needs.memory_mode or ""
    for text, style in wear.lines(needs, wear.least_round_s(charter, needs, planned.room.link_bps)):
        (screen.say if style else screen.detail)(text, style)


def agreement_file(options: PeerOptions, screen: Screen) -> Path:
    """This file exists once the user has agreed. Other work, other text or another sandbox needs a new answer."""
    places = [str(path and path.resolve()) for path in (options.data, options.policy, options.cluster)]
    terms = ascii((options.no_trainer, places, options.data and screen.sandbox))
    return options.folder / f"agreed-{hashlib.sha256(terms.encode()).hexdigest()[:16]}"


def ask_for_consent(
    options: PeerOptions, charter: Charter, planned: Planned, screen: Screen, *, is_of_use: bool = True
) -> None:
    """Ends the command if the user declines. Without an invite, only heavy writes are worth a question."""
    needs = planned.needs(charter)
    round_s = wear.least_round_s(charter, needs, planned.room.link_bps)
    is_heavy = wear.is_heavy(needs, round_s)
    needed = [agreement_file(options, screen)] * bool(options.invited) + [options.folder / "agreed-writes"] * is_heavy
    missing = [path for path in needed if not path.exists()]
    cost = (
        f", and write up to {format_size(wear.file_bytes_a_day(needs, round_s))} a day to this disk" if is_heavy else ""
    )
    question = f"Take part{cost or ' (--verbose tells more)' * (not screen.is_detailed)}?"
    if (
        missing
        and screen.can_ask
        and not typer.confirm(question, default=is_of_use and not is_heavy, err=options.as_json)
    ):
        raise typer.Exit
    for path in missing:
        replace_file(path, [])


def remember_name(state: Path, text: str | None) -> None:
    """Keeps the name of `join --name` for this start and all later ones. Raises StateError."""
    if (name := parse_display_name(text)) is not None:
        replace_file(state / display_names.NAME_FILE, [name.encode()])


def describe_public_data(options: PeerOptions, me: str, country: str) -> str:
    name = display_names.read_stored_name(options.folder) if options.name is None else parse_display_name(options.name)
    who = f'name "{clip_to_width(name, 16)}"' if name else f"id {me[-display_names.SHORT_ID_LENGTH :]}"
    country = "none" if country == UNNAMED_JURISDICTION else country
    return f"Public: your IP address, country{country and f' ({country})'}, work done and {who}."
