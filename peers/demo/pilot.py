"""Runs the three-region pilot of `tapestry demo` from start to finish.

The *pilot* is the demo's run, in which real peers from three regions train one model on this machine. `run_pilot` takes
these steps:

1. Divide the text among the members (`members.py`), and found the run (`consortium.py`).
2. Train the Shared Base with real peer processes (`training.py`).
3. Train baselines for comparison, and score all models (`baselines.py`).
4. With `--build`, let every region build its own model (`builds.py`).
5. Collect the result document (`result.py`), and write the report (`report.py`).
"""

import shutil
from collections.abc import Iterator, Sequence
from math import isfinite
from operator import itemgetter
from pathlib import Path
from statistics import fmean
from typing import Any

import msgspec

from peers.demo import builds, findings
from peers.demo.commands import Commands
from peers.demo.consortium import Consortium
from peers.demo.members import prepare_data
from peers.demo.own_text import KEEP_ONE_IN
from peers.demo.peer import (
    PilotPeer,
    collect_rounds,
    count_masked_frames,
    ledger_digests,
    summarize_outbound_traffic,
    summarize_privacy,
)
from peers.demo.report import write_report
from peers.demo.result import LanguageScore, PeerPrivacy, PrivacyOfRun, Result, RoundRecord, Sovereign
from peers.demo.screen import Screen
from peers.demo.settings import Settings
from peers.demo.training import PilotError, SharedRounds
from peers.tools.build.console import require_libraries
from swarm import events
from swarm.charter.manifest import Charter
from swarm.charter.sizes import update_bytes
from swarm.clock import process_s
from swarm.errors import UsageError
from swarm.platform.files import remove_tree
from swarm.sovereignty.ledger import read_totals
from swarm.vector.grid import Grid

_MARKER_FILE = ".tapestry-demo"
"""Identifies an output folder as the pilot's own, which a later run may delete."""


def run_pilot(settings: Settings, screen: Screen) -> dict[str, Any]:
    """Run the whole pilot, write its report, and return the document that `demo --json` prints.

    Raises:
        TapestryError: No text is available, a process failed, or the surviving peers hold different bases.
    """
    started_s = process_s()
    if settings.build:
        require_libraries()
    _reset_output_folder(settings.out)
    pilot_data = prepare_data(settings, screen.log)

    with Commands() as commands:
        screen.log("one member drafts the charter with `tapestry found`")
        consortium = Consortium(settings, pilot_data, commands)
        run = SharedRounds(settings, consortium, commands, screen)
        run.run()
    peers = run.peers
    survivors = run.survivors
    rounds = collect_rounds(survivors)
    shutil.copytree(survivors[0].state / "shared-base", settings.out / "shared-base")
    _write_metrics(settings.out / "metrics.jsonl", peers)

    screen.log("training each region alone for comparison, and scoring on held-out text")
    from peers.demo.baselines import score_all  # imports torch

    scores = score_all(settings, consortium, run, pilot_data.corpus.held_out, screen.log)
    sovereign = None
    if settings.build:
        sovereign = _build_own_models(settings, consortium, run, scores, screen)

    result = Result(
        rounds_committed=max(peer.round for peer in survivors),
        base_digests={peer.id: peer.digest for peer in survivors},
        corpus=pilot_data.corpus.source,
        bits_per_byte=scores,
        bytes_sent={peer.id: read_totals(peer.ledger) for peer in peers},
        report=str(settings.out / "report.html"),
        seconds=process_s() - started_s,
        regions={peer.id: peer.region for peer in peers},
        notes=(*_make_notes(settings, peers), *pilot_data.corpus.notes),
        privacy=_summarize_run_privacy(settings, consortium.charter, peers, rounds),
        killed=run.killed.id if run.killed else None,
        joined=run.joined.id if run.joined else None,
        settings=_summarize_settings(settings, consortium),
        loss={peer.id: _collect_losses(peer, consortium.bytes_per_token[peer.region]) for peer in peers},
        rounds=rounds,
        sovereign=sovereign,
        steering=run.steering,
    )
    document = msgspec.to_builtins(result)
    write_report(document, settings.out)
    for sentence in findings.summary(result):
        screen.log(sentence)

    if len(set(result.base_digests.values())) != 1:
        raise PilotError(f"the surviving peers hold different bases: see {result.report}")
    if pilot_data.accountings:
        # File names are private, so they are added only after the report, which people pass on, has been written.
        document["folders"] = {region: accounting.json_fields for region, accounting in pilot_data.accountings.items()}
    return document


def _reset_output_folder(out: Path) -> None:
    """Create an empty folder for this run. An existing folder is cleared only if an earlier pilot wrote it."""
    if out.exists() and any(out.iterdir()):
        if not (out / _MARKER_FILE).exists():
            raise UsageError(f"{out} is not empty and holds no earlier report: choose another --out")
        remove_tree(out)
    out.mkdir(parents=True, exist_ok=True)
    (out / _MARKER_FILE).touch()


def _write_metrics(path: Path, peers: Sequence[PilotPeer]) -> None:
    """Write the events of all peers to one JSON Lines file, in order of time."""
    rows: list[dict[str, object]] = []
    for peer in peers:
        rows.extend({"at": stamped.at, "peer": peer.id, "event": stamped.event} for stamped in peer.history)
    rows.sort(key=itemgetter("at", "peer"))
    path.write_bytes(msgspec.json.Encoder().encode_lines(rows))


def _build_own_models(
    settings: Settings, consortium: Consortium, run: SharedRounds, scores: dict[str, LanguageScore], screen: Screen
) -> Sovereign:
    """Build the regions' own models, and hash the ledgers before and after to show that nothing was sent meanwhile."""
    started_s = process_s()
    digests_before = ledger_digests(run.peers)
    screen.log("every region makes its own model from the Shared Base and the text that it has kept")
    models = builds.make_models(settings, run.survivors, consortium.initial_weights_path, screen.log)

    untrained_scores = {language: score.untrained for language, score in scores.items()}
    return Sovereign(
        state_zero=consortium.charter.model.state_digest,
        bits_per_byte=builds.collect_own_scores(models, untrained_scores),
        models=models,
        left=summarize_outbound_traffic(run.peers, consortium.bootstrap_id, digests_before),
        seconds=process_s() - started_s,
    )


def _summarize_run_privacy(
    settings: Settings, charter: Charter, peers: Sequence[PilotPeer], rounds: Sequence[RoundRecord]
) -> PrivacyOfRun:
    """Return each peer's protections, and the evidence in the ledgers that updates were masked.

    In secure aggregation, the peers of a *masking group* add masks to their updates that cancel in the group's sum.
    """
    masks_across_regions = settings.setup.masks_across_regions
    masking_groups: dict[str, list[PilotPeer]] = {}
    privacy_by_peer: dict[str, PeerPrivacy] = {}
    failed_sums: list[events.SecureSumEnded] = []
    for peer in peers:
        group_name = "all regions" if masks_across_regions else peer.region
        masking_groups.setdefault(group_name, []).append(peer)
        privacy_by_peer[peer.id] = summarize_privacy(peer.member.name, (stamped.event for stamped in peer.history))
        failed_sums += peer.find_events(events.SecureSumEnded)

    masked_traffic = count_masked_frames(
        ledgers={peer.id: peer.ledger for peer in peers},
        regions={peer.id: peer.region for peer in peers},
        grid=Grid(charter.model.parameters, charter.reduce.chunk_elements),
        group_sizes={name: _count_contributing_members(group, rounds) for name, group in masking_groups.items()},
        failed_sums=failed_sums,
        element_bytes=round(update_bytes(charter)),
    )
    return PrivacyOfRun(tier=settings.setup.privacy.value, peers=privacy_by_peer, masked=masked_traffic)


def _count_contributing_members(group: Sequence[PilotPeer], rounds: Sequence[RoundRecord]) -> tuple[int, ...]:
    """Return, for each round, the number of distinct members whose peers in `group` contributed an update."""
    counts: list[int] = []
    for record in rounds:
        members = {peer.member.name for peer in group if peer.id in record.contributors}
        counts.append(len(members))
    return tuple(counts)


def _collect_losses(peer: PilotPeer, bytes_per_token: float) -> tuple[tuple[int, float], ...]:
    """Return (round, training loss in nats per byte) for each of the peer's updates that has a finite loss."""
    updates = peer.find_events(events.UpdateReady)
    return tuple((update.round, update.loss / bytes_per_token) for update in updates if isfinite(update.loss))


def _summarize_settings(settings: Settings, consortium: Consortium) -> dict[str, Any]:
    """Return the rows of the report's table of settings."""
    charter = consortium.charter
    training = charter.training
    return {
        "rounds": settings.rounds,
        "inner_steps": training.inner_steps,
        "batch": training.batch_size,
        "sequence_bytes": round(training.sequence_length * fmean(consortium.bytes_per_token.values())),
        "sequence_tokens": training.sequence_length,
        "vocabulary": msgspec.json.decode(charter.model.config_json)["vocab_size"],
        "inner_lr": training.inner_lr,
        "privacy": settings.setup.privacy.value,
        "seed": settings.seed,
        "codec": charter.reduce.codec,
        "mode": training.mode,
        "parameters": charter.model.parameters,
    }


def _make_notes(settings: Settings, peers: Sequence[PilotPeer]) -> Iterator[str]:
    """Yield the report's notes on how this run was set up."""
    yield f"In this run {settings.setup.crossing}."
    if settings.setup.vocabulary:
        yield (
            f"The model has a vocabulary of {settings.setup.vocabulary:,} tokens, learnt from the open training text "
            "of all regions. Bits and nats are per byte all the same."
        )
    if not settings.is_eventful:
        yield "With fewer than five rounds nobody joins, steers or is killed."
    if settings.build:
        yield (
            f"One line in {KEEP_ONE_IN} of every language, the last ones, plays the text that a member keeps for its "
            "own model: no peer of the shared rounds, and no region alone, has seen it."
        )

    isolation_levels: set[str] = set()
    for peer in peers:
        isolation_levels.update(event.isolation for event in peer.find_events(events.TrainerReady))
    yield f"Trainer isolation reached: {', '.join(sorted(isolation_levels))}."
