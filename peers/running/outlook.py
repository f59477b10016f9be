"""Tells a volunteer in a few lines what taking part means for this machine, or why it cannot. Pure functions."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from peers.machine.accelerator import Device
from peers.machine.fit import Fit, compare
from peers.machine.needs import Needs
from peers.machine.resources import Room
from peers.running.live import sentences
from peers.terminal.figures import in_bytes, in_mbit_s
from swarm.charter.manifest import Charter
from swarm.errors import DeviceError
from swarm.node.paths import DEFAULT_DISK_GB
from swarm.node.scouting import Found

_HOUR_S = 3600.0
_FAST_BPS = 1e9
"""A short trial cannot measure links faster than this."""
_LEAST_BPS = 8_000.0
"""Assumed speed of a link that carried nothing in the trial."""


@dataclass(frozen=True, kw_only=True)
class Outlook:
    """Facts about the run and the machine that decide what taking part will cost."""

    charter: Charter
    needs: Needs
    room: Room
    device: Device
    found: Found
    state: Path
    brings_data: bool
    """Whether the run brings the text, from its own corpora."""


def check(outlook: Outlook) -> None:
    """Raises DeviceError for a machine that is too small, with advice. Nothing of the model was fetched yet."""
    short = [each for each in compare(outlook.needs, outlook.room) if each.fit is Fit.TOO_SMALL]
    if short:
        raise DeviceError("; ".join(f"{each.sentence}: {each.remedy}" for each in short))


def lines(outlook: Outlook) -> Sequence[str]:
    """The lines that a user reads before the question."""
    charter, needs, device = outlook.charter, outlook.needs, outlook.device
    text = "text that the run brings" if outlook.brings_data else "your text, which never leaves it"
    several = "" if device.count == 1 else f"{device.count} x "
    gpu = f", {in_bytes(needs.accelerator_bytes)} of the GPU's" if needs.accelerator_bytes else ""
    text_bytes = min(sum(each.bytes for each in charter.data.corpora), DEFAULT_DISK_GB * 1e9)
    disk_bytes = needs.disk_bytes + (text_bytes if outlook.brings_data else 0)
    disk = f"{in_bytes(disk_bytes)} of disk in {outlook.state}"
    return (
        f"{charter.run.name}: a shared model of {_count(needs.parameters)} parameters; {_others(outlook.found)}",
        f"this machine will train on {text}, with {several}{device.name}",
        f"it takes up to {in_bytes(needs.memory_bytes)} of memory{gpu}, and {disk}",
        f"it sends and receives {_traffic(outlook)}",
        *(text for text, _ in ([] if outlook.found.clock is None else sentences(outlook.found.clock))),
        "Ctrl+C stops it, and the same line goes on; `tapestry pause` frees the machine for a while",
    )


def _others(found: Found) -> str:
    if not found.peers:
        return "nobody trains at the moment"
    trains = "1 peer trains" if found.peers == 1 else f"{found.peers} peers train"
    return f"{trains} it, at round {found.round}"


def _traffic(outlook: Outlook) -> str:
    """Bytes of a round, and of an hour if the peers' pace tells how long a round takes."""
    needs, found = outlook.needs, outlook.found
    a_round = f"{in_bytes(needs.round_bytes)} a round"
    link = f"; the link carries {_carried(found.up_bps)} up and {_carried(found.down_bps)} down" if found.up_bps else ""
    round_s = _round_s(outlook)
    if not round_s:
        return a_round + link
    return f"about {in_bytes(needs.round_bytes * _HOUR_S / round_s)} an hour, {a_round}{link}"


def _round_s(outlook: Outlook) -> float:
    """Seconds of a round: inner steps at the other peers' pace, and the transfer. 0 if no peer reports a pace."""
    training, found = outlook.charter.training, outlook.found
    if not found.tokens_per_s:
        return 0.0
    tokens = (
        training.target_tokens / max(1, found.peers)
        if training.target_tokens
        else (training.inner_steps * training.batch_size * training.sequence_length)
    )
    link_bps = max(outlook.room.link_bps or 0.0, _LEAST_BPS)
    return tokens / found.tokens_per_s + (outlook.needs.round_s(link_bps) if outlook.room.link_bps else 0.0)


def _count(number: int) -> str:
    for unit, of_unit in (("billion", 1e9), ("million", 1e6)):
        if number >= of_unit:
            return f"{number / of_unit:.3g} {unit}"
    return f"{number:,}"


def _carried(rate_bps: float) -> str:
    return "more than 1 Gbit/s" if rate_bps >= _FAST_BPS else in_mbit_s(rate_bps)
