"""The checks of `tapestry doctor` that compare a machine with a run's needs.

For a given run, they report whether it fits and what a day in it costs. Without one, they report the largest model that
fits in each *memory mode*, which is the way in which the trainer holds the model. A node's *placement* says whether it
keeps its vectors in memory or in files.

The predictions themselves come from `peers.machine`, whose `PlannedPeer` is a machine with a trainer's setup.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from peers.machine import wear
from peers.machine.accelerator import DeviceChoice, cpu
from peers.machine.comparison import Fit, compare
from peers.machine.daily import PeerInRun
from peers.machine.discovery import find
from peers.machine.drivers import AcceleratorError
from peers.machine.fit import PlannedPeer, describe_frozen, describe_traffic, largest_by_memory_mode
from peers.machine.needs import Needs
from peers.machine.peer_role import RunPeers
from peers.machine.resources import Resources, measure_resources
from peers.machine.trainer_memory import TrainerSetup
from peers.machine.wear import HOME_BPS, min_round_s
from peers.terminal.figures import format_duration, format_large_number, format_size
from peers.tools.doctor.finding import Finding, good, note, wrong
from swarm.charter.manifest import Charter
from swarm.storage.placement import IN_MEMORY

ASSUMED_PEERS = RunPeers(trainers=49, auxiliary=1, dialable=10)
"""The other peers that are assumed when the run itself has not been asked."""

_JSON_KEYS = {"memory_mode": "rung", "min_link_bps": "least_link_bps"}
"""The released JSON keys of those fields of `Needs` that have another name in the code."""


def plan_here(state: Path, choice: DeviceChoice = "auto", granted_bytes: int | None = None) -> PlannedPeer:
    """Describe a peer on this machine with this state folder, and with at most `granted_bytes` of memory."""
    try:
        device = find(choice)
    except AcceleratorError:  # the accelerator's own check reports this
        device = cpu()
    resources = measure_resources(state, device, granted_bytes)
    setup = TrainerSetup(
        devices=device.count,
        found_kind=device.kind,
        on_accelerator=device.kind != "cpu",
        device_bytes=device.memory_bytes,
        has_bf16="bf16" in device.precisions,
        has_fp16="fp16" in device.precisions,
        is_integrated=device.is_integrated,
        memory_bytes=resources.planned_bytes or cpu().memory_bytes,
    )
    return PlannedPeer(resources=resources, setup=setup)


def with_options(planned: PlannedPeer, link_bps: float | None, checkpoints: int) -> PlannedPeer:
    """Apply the command line's link speed, if any, and its number of checkpoints."""
    resources = replace(planned.resources, link_bps=link_bps or planned.resources.link_bps)
    return replace(planned, resources=resources, setup=replace(planned.setup, checkpoints=checkpoints))


def run_findings(charter: Charter, planned: PlannedPeer) -> list[Finding]:
    """Report how a run would use the machine, and whether each resource is sufficient."""
    needs = planned.needs(charter)
    resources = planned.resources
    findings: list[Finding] = []
    if needs.frozen is not None:
        findings.append(good("frozen weights", describe_frozen(needs.frozen)))

    if planned.fit(charter) is not Fit.TOO_SMALL:
        if needs.memory_mode is not None:
            findings.append(good("memory mode", wear.describe_memory_mode(needs.memory_mode)))
        placement = wear.describe_wear(needs, wear.min_round_s(charter, needs, resources.link_bps))
        if needs.placement == IN_MEMORY:
            findings.append(good("placement", placement))
        else:
            findings.append(note("placement", placement, wear.remedy(needs)))
    elif needs.memory_mode is not None:
        nearest = f"these needs are those of the {needs.memory_mode} mode, which comes nearest"
        findings.append(note("memory mode", nearest, ""))

    findings += _resource_findings(needs, resources)
    if resources.disk_bytes is None:
        findings.append(good("disk", f"the run needs {format_size(needs.disk_bytes)} of it"))
    findings.append(good("older models", "may take a third of the free disk, in case you withdraw data of your own"))
    findings.append(good("round", describe_traffic(needs, resources.link_bps)))
    return findings


def _resource_findings(needs: Needs, resources: Resources) -> Iterator[Finding]:
    for comparison in compare(needs, resources):
        check = f"{comparison.resource} for the run"
        match comparison.fit:
            case Fit.GOOD:
                yield good(check, comparison.sentence)
            case Fit.TIGHT:
                yield note(check, f"{comparison.sentence}, which is tight", comparison.remedy)
            case Fit.TOO_SMALL:
                yield wrong(check, comparison.sentence, comparison.remedy)


def daily_findings(
    charter: Charter, others: RunPeers, setup: TrainerSetup, link_bps: float | None = None
) -> list[Finding]:
    """Report what a day costs a trainer among these peers. That is known only if rounds are due by time."""
    round_s = charter.training.round_seconds
    if not round_s:
        return []
    findings: list[Finding] = []
    for check, is_dialable in (("a day behind NAT", False), ("a day if dialable", True)):
        all_peers = others.with_new_peer(trains=True, is_dialable=is_dialable)
        peer = PeerInRun(
            charter=charter, run_peers=all_peers, is_dialable=is_dialable, setup=setup, link_bps=link_bps or HOME_BPS
        )
        findings.append(good(check, f"{peer.peers_phrase}, {peer.daily(round_s).sentence}{peer.first_day_note}"))
    return findings


def written_bytes_a_day(charter: Charter, planned: PlannedPeer) -> int:
    """Predict the daily disk writes of a trainer behind NAT, among the assumed peers."""
    all_peers = ASSUMED_PEERS.with_new_peer(trains=True, is_dialable=False)
    peer = PeerInRun(charter=charter, run_peers=all_peers, is_dialable=False, setup=planned.setup)
    round_s = min_round_s(charter, planned.needs(charter), planned.resources.link_bps)
    return peer.daily(round_s).written_bytes


def memory_modes(runs: Sequence[Charter], planned: PlannedPeer) -> list[Finding]:
    """Report the largest of `runs`, which are sorted by size, that fits the machine in each memory mode."""
    # The link does not count here, because a run's founder plans the rounds to suit the links.
    planned = replace(planned, resources=replace(planned.resources, link_bps=None))
    findings: list[Finding] = []
    for memory_mode, run in largest_by_memory_mode(runs, planned).items():
        check = f"{memory_mode} mode"
        if run is None:
            smallest = format_large_number(runs[0].model.parameters)
            findings.append(note(check, f"too little room for {smallest} parameters", ""))
            continue

        in_mode = planned.with_memory_mode(memory_mode)
        needs = in_mode.needs(run)
        size = format_large_number(needs.parameters)
        files = "" if needs.placement == IN_MEMORY else "vectors in files and "
        writes = f"{files}{format_size(written_bytes_a_day(run, in_mode))} of writes a day"
        description = wear.MEMORY_MODE_DESCRIPTIONS[memory_mode]
        findings.append(good(check, f"up to {size} parameters, with {writes} ({description})"))
    return findings


def describe_run(run: Charter) -> str:
    """Summarise the run that was planned for the model of `--config`."""
    training = run.training
    optimizer = "AdamW" if training.recipe.optimizer == "adamw" else "Muon"
    rounds = f"rounds of {format_duration(training.round_seconds)} on home links"
    size = format_large_number(run.model.parameters)
    return f"{size} parameters, {optimizer}, {training.sequence_length:,} tokens, {rounds}"


def document_of(run: Charter, planned: PlannedPeer) -> dict[str, Any]:
    """Return the fields of `--json` that are about a run."""
    needs = planned.needs(run)
    fits = planned.fit(run) is not Fit.TOO_SMALL
    return {
        "fits": fits,
        "rung": needs.memory_mode if fits else None,
        "placement": needs.placement if fits else None,
        "written_gb_per_day": round(written_bytes_a_day(run, planned) / 1e9, 1) if fits else None,
        "needs": {_JSON_KEYS.get(name, name): value for name, value in vars(needs).items()},
    }
