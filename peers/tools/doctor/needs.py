"""A run's needs as findings about a machine: rung, placement, memory, disk, and the bytes of a round."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from peers.machine import wear
from peers.machine.accelerator import Choice, cpu
from peers.machine.discovery import find
from peers.machine.drivers import AcceleratorError
from peers.machine.fit import Fit, Planned, compare, frozen_in_words, traffic
from peers.machine.needs import Needs
from peers.machine.resources import Room, room_here
from peers.machine.trainer_memory import Choices
from peers.terminal.figures import in_bytes
from peers.tools.doctor.finding import Finding, good, note, wrong
from swarm.charter.manifest import Charter
from swarm.storage.placement import IN_MEMORY


def planned_here(state: Path, choice: Choice = "auto", granted_bytes: int | None = None) -> Planned:
    """A peer on this machine with this state folder."""
    try:
        device = find(choice)
    except AcceleratorError:  # the accelerator's own check reports this
        device = cpu()
    room = room_here(state, device, granted_bytes)
    choices = Choices(
        devices=device.count,
        on_accelerator=device.kind != "cpu",
        device_bytes=device.memory_bytes,
        has_bf16="bf16" in device.precisions,
        memory_bytes=room.planned_bytes or cpu().memory_bytes,
    )
    return Planned(room=room, choices=choices)


def as_typed(planned: Planned, link_bps: float | None, checkpoints: int) -> Planned:
    room = replace(planned.room, link_bps=link_bps or planned.room.link_bps)
    return replace(planned, room=room, choices=replace(planned.choices, checkpoints=checkpoints))


def needs(charter: Charter, planned: Planned) -> list[Finding]:
    found, room = planned.needs(charter), planned.room
    held = [] if found.frozen is None else [good("frozen weights", frozen_in_words(found.frozen))]
    if planned.fit(charter) is not Fit.TOO_SMALL:
        held += _held(found, wear.least_round_s(charter, found, room.link_bps))
    elif found.rung is not None:
        held.append(note("rung", f"these needs are those of the {found.rung} rung, which comes nearest", ""))
    unknown = [good("disk", f"the run needs {in_bytes(found.disk_bytes)} of it")] * (room.disk_bytes is None)
    return [*held, *_compared(found, room), *unknown, good("round", traffic(found, room.link_bps))]


def _held(found: Needs, round_s: float) -> Iterator[Finding]:
    if found.rung is not None:
        yield good("rung", wear.rung_in_words(found.rung))
    placed = wear.wear(found, round_s)
    yield good("placement", placed) if found.placement == IN_MEMORY else note("placement", placed, wear.remedy(found))


def _compared(found: Needs, room: Room) -> Iterator[Finding]:
    for each in compare(found, room):
        check = f"{each.what} for the run"
        match each.fit:
            case Fit.GOOD:
                yield good(check, each.sentence)
            case Fit.TIGHT:
                yield note(check, f"{each.sentence}, which is tight", each.remedy)
            case Fit.TOO_SMALL:
                yield wrong(check, each.sentence, each.remedy)
