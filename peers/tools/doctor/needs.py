"""Findings about runs on a machine: one run's needs, a day in that run, and the largest model in each memory mode."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from peers.machine import wear
from peers.machine.accelerator import DeviceChoice, cpu
from peers.machine.daily import PeerInRun, RunPeers
from peers.machine.discovery import find
from peers.machine.drivers import AcceleratorError
from peers.machine.fit import Fit, PlannedPeer, compare, describe_frozen, describe_traffic, largest_by_memory_mode
from peers.machine.needs import Needs
from peers.machine.resources import Resources, measure_resources
from peers.machine.trainer_memory import TrainerSetup
from peers.machine.wear import HOME_BPS, min_round_s
from peers.terminal.figures import format_duration, format_large_number, format_size
from peers.tools.doctor.finding import Finding, good, note, wrong
from swarm.charter.manifest import Charter
from swarm.storage.placement import IN_MEMORY

USUAL_OTHERS = RunPeers(trainers=49, auxiliary=1, dialable=10)
"""Stands for a run's peers where nobody was asked."""

_JSON_KEYS = {"memory_mode": "rung"}
"""The released JSON keys of those fields of `Needs` that have another name in the code."""


def plan_here(state: Path, choice: DeviceChoice = "auto", granted_bytes: int | None = None) -> PlannedPeer:
    """A peer on this machine with this state folder."""
    try:
        device = find(choice)
    except AcceleratorError:  # the accelerator's own check reports this
        device = cpu()
    room = measure_resources(state, device, granted_bytes)
    choices = TrainerSetup(
        devices=device.count,
        found_kind=device.kind,
        on_accelerator=device.kind != "cpu",
        device_bytes=device.memory_bytes,
        has_bf16="bf16" in device.precisions,
        memory_bytes=room.planned_bytes or cpu().memory_bytes,
    )
    return PlannedPeer(room=room, choices=choices)


def with_options(planned: PlannedPeer, link_bps: float | None, checkpoints: int) -> PlannedPeer:
    room = replace(planned.room, link_bps=link_bps or planned.room.link_bps)
    return replace(planned, room=room, choices=replace(planned.choices, checkpoints=checkpoints))


def run_findings(charter: Charter, planned: PlannedPeer) -> list[Finding]:
    found, room = planned.needs(charter), planned.room
    held = [] if found.frozen is None else [good("frozen weights", describe_frozen(found.frozen))]
    if planned.fit(charter) is not Fit.TOO_SMALL:
        if found.memory_mode is not None:
            held.append(good("memory mode", wear.describe_memory_mode(found.memory_mode)))
        placed = wear.describe_wear(found, wear.min_round_s(charter, found, room.link_bps))
        is_in_memory = found.placement == IN_MEMORY
        held.append(good("placement", placed) if is_in_memory else note("placement", placed, wear.remedy(found)))
    elif found.memory_mode is not None:
        held.append(
            note("memory mode", f"these needs are those of the {found.memory_mode} mode, which comes nearest", "")
        )
    unknown = [good("disk", f"the run needs {format_size(found.disk_bytes)} of it")] * (room.disk_bytes is None)
    return [*held, *_compared(found, room), *unknown, good("round", describe_traffic(found, room.link_bps))]


def _compared(found: Needs, room: Resources) -> Iterator[Finding]:
    for each in compare(found, room):
        check = f"{each.what} for the run"
        match each.fit:
            case Fit.GOOD:
                yield good(check, each.sentence)
            case Fit.TIGHT:
                yield note(check, f"{each.sentence}, which is tight", each.remedy)
            case Fit.TOO_SMALL:
                yield wrong(check, each.sentence, each.remedy)


def daily_findings(
    charter: Charter, others: RunPeers, choices: TrainerSetup, link_bps: float | None = None
) -> list[Finding]:
    """Findings for a trainer beside these peers; none if the charter does not say how long rounds take."""
    found, cases = list[Finding](), (("a day behind NAT", False), ("a day if dialable", True))
    for check, is_dialable in cases if charter.training.round_seconds else ():
        company = others.joined(trains=True, is_dialable=is_dialable)
        place = PeerInRun(
            charter=charter, company=company, is_dialable=is_dialable, choices=choices, link_bps=link_bps or HOME_BPS
        )
        found.append(
            good(
                check,
                f"{place.peers_phrase}, {place.daily(charter.training.round_seconds).sentence}{place.first_day_note}",
            )
        )
    return found


def written_bytes_a_day(charter: Charter, planned: PlannedPeer) -> int:
    """All writes of a trainer behind NAT, among the usual peers."""
    company = USUAL_OTHERS.joined(trains=True, is_dialable=False)
    place = PeerInRun(charter=charter, company=company, is_dialable=False, choices=planned.choices)
    return place.daily(min_round_s(charter, planned.needs(charter), planned.room.link_bps)).written_bytes


def memory_modes(runs: Sequence[Charter], planned: PlannedPeer) -> list[Finding]:
    """`runs` are in the order of their sizes. The link does not count: a run's founder plans for it."""
    planned, found = replace(planned, room=replace(planned.room, link_bps=None)), list[Finding]()
    for memory_mode, run in largest_by_memory_mode(runs, planned).items():
        check, how = f"{memory_mode} mode", wear.MEMORY_MODE_DESCRIPTIONS[memory_mode]
        if run is None:
            found.append(
                note(check, f"too little room for {format_large_number(runs[0].model.parameters)} parameters", "")
            )
            continue
        there = planned.on(memory_mode)
        needs = there.needs(run)
        files = "" if needs.placement == IN_MEMORY else "vectors in files and "
        writes = f"{files}{format_size(written_bytes_a_day(run, there))} of writes a day"
        found.append(good(check, f"up to {format_large_number(needs.parameters)} parameters, with {writes} ({how})"))
    return found


def describe_run(run: Charter) -> str:
    training = run.training
    optimizer = "AdamW" if training.recipe.optimizer == "adamw" else "Muon"
    rounds = f"rounds of {format_duration(training.round_seconds)} on home links"
    size = format_large_number(run.model.parameters)
    return f"{size} parameters, {optimizer}, {training.sequence_length:,} tokens, {rounds}"


def document_of(run: Charter, planned: PlannedPeer) -> dict[str, Any]:
    """The fields of `--json` that are about a run."""
    needs, fits = planned.needs(run), planned.fit(run) is not Fit.TOO_SMALL
    return {
        "fits": fits,
        "rung": needs.memory_mode if fits else None,
        "placement": needs.placement if fits else None,
        "written_gb_per_day": round(written_bytes_a_day(run, planned) / 1e9, 1) if fits else None,
        "needs": {_JSON_KEYS.get(name, name): value for name, value in vars(needs).items()},
    }
