"""Starts a peer from an invite: shows the run and its cost, asks for consent, and obtains a jurisdiction or passport.

A *preflight* process first fetches the charter, counts the peers and measures the link, without downloading the model.
`ask_to_join` shows a summary of its findings (`run_summary.py`). If the user agrees, that process becomes the node.

A volunteer only states its *jurisdiction*, the country whose law applies to it. Any other peer waits for a member to
sign its passport (`admission.py`). A `PlannedPeer` predicts what a run needs on this machine.
"""

import asyncio
from dataclasses import replace
from pathlib import Path

import msgspec

from peers.data.choice import DataSelection
from peers.data.shards.own import copy_locations
from peers.machine.accelerator import Device
from peers.machine.fit import PlannedPeer, check_fit
from peers.models.hub import find_cached_snapshot
from peers.models.initial_state_file import write_initial_state_from_weights
from peers.running import cluster, consent
from peers.running.admission import (
    choose_jurisdiction,
    encode_invite,
    obtain_passport,
    remember_jurisdiction,
)
from peers.running.messages import describe_event
from peers.running.options import PeerOptions
from peers.running.run_summary import estimate_lines, kept_text_bytes, summarise_run
from peers.running.screen import Screen
from peers.running.text_terms import describe_votes, warn_of_repetition
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.errors import UsageError
from swarm.node.discovery import known_runs
from swarm.node.discovery.charters import apply_documents
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.paths import CHARTER_NAME, INVITE_NAME
from swarm.node.lifecycle.preflight_process import Findings, PreflightProcess
from swarm.sovereignty.labels import Label
from swarm.sovereignty.worldwide import warn_of_worldwide_updates
from swarm.storage.disk import replace_file
from swarm.storage.store import DiskStore, snapshot_rounds

_CONVERSION_S = 3.0
"""The least time for converting a cached model, most of which its process needs for importing torch."""
_BITS_PER_WEIGHT = 32


def start_preflight(options: PeerOptions, node: NodeConfig) -> PreflightProcess:
    """Start the process that examines the run and later becomes the node. Like a node, it cannot read the text."""
    assert node.run_id is not None, "an invite names its run"
    hidden: list[Path] = []
    if options.data is not None:
        hidden += [options.data, *copy_locations(options.folder)]
    if options.cluster is not None:
        hidden.append(options.cluster)
    return PreflightProcess(node, tuple(hidden))


def ask_to_join(
    options: PeerOptions,
    node: NodeConfig,
    preflight: PreflightProcess,
    device: Device,
    planned: PlannedPeer,
    screen: Screen,
    selection: DataSelection | None = None,
    label: Label = Label.OPEN,
) -> NodeConfig:
    """Ask the user to take part, and return the node's settings with its jurisdiction or passport.

    The command ends if the user declines. `selection` has the files of the peer's own text, if there are any,
    and `label` is the strictest label of that text.

    Raises:
        TapestryError: The peer cannot work here. Nothing of the model has been downloaded.
    """
    state = options.folder
    with screen.waiting("looking for the run, and trying this machine's link"):
        findings = preflight.found()
    founded_run = Run(files.read(state / CHARTER_NAME).charter)
    # Apply the amendments, since members may have closed the run to volunteers.
    charter = asyncio.run(apply_documents(founded_run, (), DiskStore(state))).charter
    _check_options_suit_run(options, charter)

    planned = _with_link_speed(planned, findings, node.upload_bps)
    planned = replace(planned, is_returning=(state / INVITE_NAME).exists() or bool(snapshot_rounds(state)))
    screen.warn(check_fit(charter, planned, kept_text_bytes(options, charter)))
    screen.warn(findings.notes)
    if findings.clock:
        screen.warn(text for text, _ in describe_event(findings.clock))

    is_volunteer = options.passport is None and charter.admits_volunteers
    country = choose_jurisdiction(options, charter, screen) if is_volunteer else ""

    for line in estimate_lines(options, charter, findings, device, planned):
        screen.detail(line)
    consent.report_disk_wear(charter, planned, screen)
    lines, is_useful = summarise_run(options, charter, findings, planned)
    if screen.is_host:
        _, role_line, _, cost_line = lines
        lines = [role_line, cost_line]
    lines.append(consent.describe_public_data(options, findings.peer_id, country))
    if selection is not None and not options.trainer:
        lines += describe_votes(selection, charter)
        if not is_volunteer:
            lines += warn_of_repetition(selection, charter)
    if consent.agreement_file(options, screen).exists() and not (screen.is_detailed or options.name):
        lines = lines[:1]  # The user has read the rest before.
    found = screen.run_at_address
    is_new_address = found is not None and found != known_runs.recall(found.address)
    if found is not None and is_new_address:
        lines.insert(1, f"Its fingerprint is {found.fingerprint}.")
    for line in lines:
        screen.print(line)
    screen.warn(warn_of_worldwide_updates(label, charter))

    if findings.reachable is not None:
        screen.reach = findings.reachable.how
        if findings.reachable.how == "direct":
            node = msgspec.structs.replace(node, seen_host=findings.reachable.host)
    consent.ask_for_consent(options, charter, planned, screen, label, is_useful=is_useful)

    if found is not None and is_new_address:
        screen.warn(known_runs.remember(found))
    replace_file(state / INVITE_NAME, [encode_invite(options).encode()])
    if country:
        remember_jurisdiction(state, country)
        node = msgspec.structs.replace(node, jurisdiction=country)
    elif options.passport is None:
        passport = obtain_passport(options, charter, findings.peer_id, preflight, screen)
        node = msgspec.structs.replace(node, jurisdiction=None, passport=str(passport.absolute()))

    if charter.model.origin and options.adopt is None and not charter.run.predecessor.run_id:
        _use_cached_weights(options, charter, findings, screen)
    return node


def _with_link_speed(planned: PlannedPeer, findings: Findings, upload_limit_bps: int) -> PlannedPeer:
    """Return the plan with the slowest of the measured speeds and the user's limit. Each is 0 if there is none."""
    known_rates_bps = [rate for rate in (findings.up_bps, findings.down_bps, upload_limit_bps) if rate]
    if not known_rates_bps:
        return planned
    return replace(planned, resources=replace(planned.resources, link_bps=min(known_rates_bps)))


def _use_cached_weights(options: PeerOptions, charter: Charter, findings: Findings, screen: Screen) -> None:
    """Take the run's initial weights from this machine's Hugging Face cache, if they are there and worth converting.

    They spare a download only in a young run, in which peers still keep the results of all rounds since.
    """
    weights = find_cached_snapshot(charter.model.origin)
    if weights is None or findings.round > Run(charter).kept_rounds:
        return
    is_download_quicker = _BITS_PER_WEIGHT * charter.model.parameters < _CONVERSION_S * findings.down_bps
    if is_download_quicker and options.monthly_gb is None:
        return
    with screen.waiting("taking the first weights from the Hugging Face cache"):
        write_initial_state_from_weights(weights, charter.model, options.folder, screen.detail)


def _check_options_suit_run(options: PeerOptions, charter: Charter) -> None:
    cluster.check_run(options, charter)
    if charter.model.named_tensors and not (options.no_trainer or options.trainer or options.cluster):
        raise UsageError(
            f"the run {charter.run.name} trains a model of its founder's own: ask for the script, which calls "
            "swarm.join(INVITE) (docs/start/own-loop.md)"
        )
    if options.takes_corpora and not charter.data.main_corpora:
        raise UsageError(f"the run {charter.run.name} brings no text of its own: give --data, a folder with your text")
