"""A run's needs as findings about this machine: memory, the accelerator's memory, disk, and the bytes of a round."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from peers.doctor.finding import Finding, good, note, wrong
from peers.machine.accelerator import Choice, cpu
from peers.machine.discovery import find
from peers.machine.drivers import AcceleratorError
from peers.machine.fit import Fit, compare, frozen_in_words, traffic
from peers.machine.needs import Choices, Needs, needs_of
from peers.machine.resources import Room, room_here
from swarm.charter import files


def needs(
    charter: Path, state: Path, link_mbit_s: float | None = None, choice: Choice = "auto", checkpoints: int = 2
) -> tuple[Needs, list[Finding]]:
    """The needs of a peer with this state folder, compared with this machine. Raises CharterError.

    `link_mbit_s` is the speed of the link, if it is known.
    """
    try:
        device = find(choice)
    except AcceleratorError:  # the accelerator's own check reports this
        device = cpu()
    room = room_here(state, device)
    if link_mbit_s is not None:
        room = replace(room, link_bps=1e6 * link_mbit_s)
    choices = Choices(
        devices=device.count,
        on_accelerator=device.kind != "cpu",
        device_bytes=device.memory_bytes,
        checkpoints=checkpoints,
        has_bf16="bf16" in device.precisions,
        memory_bytes=room.planned_bytes or cpu().memory_bytes,
    )
    found = needs_of(files.read(charter).charter, choices)
    held = [] if found.frozen is None else [good("frozen weights", frozen_in_words(found.frozen))]
    return found, [*held, *_compared(found, room), good("round", traffic(found, room.link_bps))]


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
