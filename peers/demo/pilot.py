"""The three-region pilot from top to bottom: text, charter, shared rounds, baselines, own models, report."""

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
from peers.demo.result import LanguageScore, PrivacyOfRun, Result, RoundRecord, Sovereign
from peers.demo.screen import Screen
from peers.demo.settings import Settings
from peers.demo.training import PilotError, SharedRounds
from peers.tools.build.console import require_libraries
from swarm import events
from swarm.charter.manifest import Charter
from swarm.clock import process_s
from swarm.errors import UsageError
from swarm.sovereignty.ledger import read_totals
from swarm.sovereignty.permit import Kind
from swarm.vector.grid import Grid

_MARKER = ".tapestry-demo"


def run_pilot(settings: Settings, screen: Screen) -> dict[str, Any]:
    """Runs everything and writes the report. Returns the document of `demo --json`.

    Raises:
        TapestryError: text could not be had, a process failed, or the survivors' bases differ.
    """
    began_s = process_s()
    if settings.build:
        require_libraries()
    _clear(settings.out)
    pilot_data = prepare_data(settings, screen.say)
    with Commands() as commands:
        screen.say("the members make their keys, and write the charter with `tapestry charter new`")
        consortium = Consortium(settings, pilot_data, commands)
        run = SharedRounds(settings, consortium, commands, screen)
        run.run()
    peers, survivors, rounds = run.peers, run.survivors, collect_rounds(run.survivors)
    shutil.copytree(survivors[0].state / "shared-base", settings.out / "shared-base")
    lines = [{"at": stamped.at, "peer": peer.id, "event": stamped.event} for peer in peers for stamped in peer.seen]
    (settings.out / "metrics.jsonl").write_bytes(
        msgspec.json.Encoder().encode_lines(sorted(lines, key=itemgetter("at", "peer")))
    )

    screen.say("training each region alone for comparison, and scoring on held-out text")
    from peers.demo.baselines import score_all  # imports torch, whose memory the peers needed until now

    scores = score_all(settings, consortium, run, pilot_data.corpus.held_out, screen.say)
    own = _own_models(settings, consortium, run, scores, screen) if settings.build else None
    result = Result(
        rounds_committed=max(peer.round for peer in survivors),
        base_digests={peer.id: peer.digest for peer in survivors},
        corpus=pilot_data.corpus.source,
        bits_per_byte=scores,
        bytes_sent={peer.id: read_totals(peer.ledger) for peer in peers},
        report=str(settings.out / "report.html"),
        seconds=process_s() - began_s,
        regions={peer.id: peer.region for peer in peers},
        notes=(*_notes(settings, peers), *pilot_data.corpus.notes),
        privacy=_privacy(settings, consortium.charter, peers, rounds),
        killed=run.killed and run.killed.id,
        joined=run.joined and run.joined.id,
        settings=_settings_shown(settings, consortium),
        loss={peer.id: _losses(peer, consortium.bytes_per_token[peer.region]) for peer in peers},
        rounds=rounds,
        sovereign=own,
        steering=run.steering,
    )
    document = msgspec.to_builtins(result)
    write_report(document, settings.out)
    for sentence in findings.summary(result):
        screen.say(sentence)
    if len(set(result.base_digests.values())) != 1:
        raise PilotError(f"the surviving peers hold different bases: see {result.report}")
    if pilot_data.accountings:  # not in the report, which people pass on: names of files are private
        document["folders"] = {region: each.document for region, each in pilot_data.accountings.items()}
    return document


def _clear(out: Path) -> None:
    """Makes an empty folder for this run. Removes only what an earlier run of the pilot left."""
    if out.exists() and any(out.iterdir()):
        if not (out / _MARKER).exists():
            raise UsageError(f"{out} is not empty and holds no earlier report: choose another --out")
        shutil.rmtree(out)
    out.mkdir(parents=True, exist_ok=True)
    (out / _MARKER).touch()


def _own_models(
    settings: Settings, consortium: Consortium, run: SharedRounds, scores: dict[str, LanguageScore], screen: Screen
) -> Sovereign:
    """Makes the regions' own models. The ledgers before and after show that nothing was sent meanwhile."""
    began_s, before = process_s(), ledger_digests(run.peers)
    screen.say("every region makes its own model from the Shared Base and the text that it has kept")
    models = builds.make_models(settings, run.survivors, consortium.state0_path, screen.say)
    return Sovereign(
        state_zero=consortium.charter.model.state_digest,
        bits_per_byte=builds.collect_own_scores(
            models, {language: score.untrained for language, score in scores.items()}
        ),
        models=models,
        left=summarize_outbound_traffic(run.peers, consortium.bootstrap_id, before),
        seconds=process_s() - began_s,
    )


def _privacy(
    settings: Settings, charter: Charter, peers: Sequence[PilotPeer], rounds: Sequence[RoundRecord]
) -> PrivacyOfRun:
    circles: dict[str, list[PilotPeer]] = {}
    for peer in peers:
        circles.setdefault("all regions" if settings.setup.masks_across_regions else peer.region, []).append(peer)
    members = {
        name: tuple(len({peer.member.name for peer in circle if peer.id in each.contributors}) for each in rounds)
        for name, circle in circles.items()
    }
    return PrivacyOfRun(
        tier=settings.setup.privacy.value,
        peers={
            peer.id: summarize_privacy(peer.member.name, (stamped.event for stamped in peer.seen)) for peer in peers
        },
        masked=count_masked_frames(
            {peer.id: peer.ledger for peer in peers},
            {peer.id: peer.region for peer in peers},
            Grid(charter.model.parameters, charter.reduce.chunk_elements),
            members,
            [event for peer in peers for event in peer.of(events.SecureSumEnded)],
            (Kind.UPDATE, Kind.SUM) if settings.setup.masks_across_regions else (Kind.UPDATE,),
        ),
    )


def _losses(peer: PilotPeer, bytes_per_token: float) -> tuple[tuple[int, float], ...]:
    updates = peer.of(events.UpdateReady)
    return tuple((update.round, update.loss / bytes_per_token) for update in updates if isfinite(update.loss))


def _settings_shown(settings: Settings, consortium: Consortium) -> dict[str, Any]:
    charter, training = consortium.charter, consortium.charter.training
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


def _notes(settings: Settings, peers: Sequence[PilotPeer]) -> Iterator[str]:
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
            f"One line in {KEEP_ONE_IN} of every language, the last ones, plays the text that a member keeps for its own "
            "model: no peer of the shared rounds, and no region alone, has seen it."
        )
    isolation = {event.isolation for peer in peers for event in peer.of(events.TrainerReady)}
    yield f"Trainer isolation reached: {', '.join(sorted(isolation))}."
