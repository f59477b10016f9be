"""Asks for the user's consent before a peer takes part, and remembers it, so that the same command asks only once.

The question is asked only in a terminal. With `--yes`, in a service or in a script, the same information is printed and
the peer continues.
"""

import hashlib
from pathlib import Path

import typer

from peers.machine import wear
from peers.machine.fit import PlannedPeer
from peers.running.options import PeerOptions, parse_display_name
from peers.running.screen import Screen
from peers.terminal.figures import format_size
from peers.terminal.wrapping import clip_to_width
from swarm.charter.manifest import Charter
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.sovereignty.labels import Label
from swarm.sovereignty.worldwide import travels_worldwide
from swarm.storage.disk import replace_file
from swarm.text import display_names

_LIMITS = "limits: --monthly-gb, --hours"
_GATEWAY_LIMITS = "limit: --upload-limit"


def report_disk_wear(charter: Charter, planned: PlannedPeer, screen: Screen) -> None:
    """Show how much the run will write to this disk, and tell the screen how the trainer will hold the model."""
    needs = planned.needs(charter)
    screen.memory_mode = needs.memory_mode or ""
    round_s = wear.min_round_s(charter, needs, planned.resources.link_bps)
    for text, style in wear.lines(needs, round_s):
        if style:  # Only warnings have a style.
            screen.print(text, style)
        else:
            screen.detail(text, style)
    if planned.has_write_cap(charter):
        screen.print(wear.describe_write_cap(needs, round_s), "yellow")


def agreement_file(options: PeerOptions, screen: Screen) -> Path:
    """Return the file that exists once the user has agreed.

    Its name is a hash of the terms, so another role, other text or another sandbox needs a new answer.
    """
    paths = [str(path and path.resolve()) for path in (options.data, options.policy, options.cluster)]
    terms = ascii((options.no_trainer, paths, options.data and screen.sandbox))
    return options.folder / f"agreed-{hashlib.sha256(terms.encode()).hexdigest()[:16]}"


def _worldwide_agreement_file(options: PeerOptions, label: Label) -> Path:
    return options.folder / f"agreed-worldwide-{label}"


def needs_worldwide_consent(options: PeerOptions, charter: Charter, label: Label) -> bool:
    """Return whether updates of text with this label would travel worldwide, and the user has not agreed to that."""
    return travels_worldwide(label, charter) and not _worldwide_agreement_file(options, label).exists()


def ask_for_consent(
    options: PeerOptions,
    charter: Charter,
    planned: PlannedPeer,
    screen: Screen,
    label: Label,
    *,
    is_useful: bool = True,
) -> None:
    """Ask whether to take part, unless the user has agreed before, and end the command if the user declines.

    A start without an invite asks only if the run would write heavily to the disk, or send updates worldwide
    although `label`, the strictest label of the peer's own text, binds them to a region.
    """
    needs = planned.needs(charter)
    round_s = wear.min_round_s(charter, needs, planned.resources.link_bps)
    wears_disk = wear.is_heavy(needs, round_s)

    agreements: list[Path] = []
    if options.invited:
        agreements.append(agreement_file(options, screen))
    if wears_disk:
        agreements.append(options.folder / "agreed-writes")
    is_worldwide = travels_worldwide(label, charter)
    if is_worldwide:
        agreements.append(_worldwide_agreement_file(options, label))
    missing = [path for path in agreements if not path.exists()]

    drawbacks: list[str] = []
    if is_worldwide:
        drawbacks.append("send updates worldwide")
    if wears_disk:
        written = format_size(wear.file_bytes_per_day(needs, round_s))
        drawbacks.append(f"write up to {written} a day to this disk")

    limits = _GATEWAY_LIMITS if options.cluster else _LIMITS
    if drawbacks:
        question = f"Take part ({limits}), and {' and '.join(drawbacks)}?"
    elif screen.is_detailed:
        question = f"Take part ({limits})?"
    else:
        question = f"Take part ({limits}; details: --verbose)?"
    default = is_useful and not drawbacks
    if missing and screen.can_ask and not typer.confirm(question, default=default, err=options.as_json):
        raise typer.Exit

    if is_worldwide and not (screen.can_ask or options.yes):
        # Nobody has agreed to that, so a later start in a terminal must still ask.
        missing = [path for path in missing if path != _worldwide_agreement_file(options, label)]
    for path in missing:
        replace_file(path, [])


def remember_name(state: Path, text: str | None) -> None:
    """Save the name of `join --name` for this start and all later ones.

    Raises:
        StateError: The file cannot be written.
    """
    name = parse_display_name(text)
    if name is not None:
        replace_file(state / display_names.NAME_FILE, [name.encode()])


def describe_public_data(options: PeerOptions, peer_id: str, country: str) -> str:
    """Return the line that tells the user what others will see of this peer."""
    name = parse_display_name(options.name)
    if name is None:
        name = display_names.read_stored_name(options.folder)
    short_id = peer_id[-display_names.SHORT_ID_LENGTH :]

    if country == UNNAMED_JURISDICTION:
        country = "none"
    which_country = f" ({country})" if country else ""
    if name:  # Fewer words keep the line below 80 columns.
        return f'Public: IP address, country{which_country}, work, id {short_id}, name "{clip_to_width(name, 16)}".'
    return f"Public: your IP address, country{which_country}, work done and id {short_id}."
