"""Trains the models that the demo compares its Shared Base with, and scores all of them on the same held-out text.

There are two kinds of baseline:

    alone    One model per region repeats the inner steps of the region's peers, on the batches that they drew.
    clear    With `--privacy`, the run's rounds are repeated with a plain mean, without masks, clipping or noise.

Both use the inner step, the sampler and the learning rate of the built-in trainer, so that the comparison is fair. The
models train in threads, since torch computes without the GIL.

Shapes: N is the number of parameters, and V the number of state vectors of the outer optimizer.
"""

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from peers.data.batches import own_seed
from peers.data.choice import select_data
from peers.data.fingerprint import data_used, digest_of
from peers.data.gather import DataFile
from peers.data.handover import TrainerData
from peers.data.shards.own import create_copy_folder, packed_text
from peers.data.shards.sampler import PackedSampler
from peers.demo.consortium import Consortium
from peers.demo.own_text import read_scored_text
from peers.demo.peer import PilotPeer, collect_rounds
from peers.demo.result import LanguageScore, Steering
from peers.demo.settings import Settings
from peers.demo.training import SharedRounds
from peers.machine.device import probe
from peers.models.model import build, load_vector
from peers.models.packing import PackedText
from peers.models.reading import Reading, read_as
from peers.models.weights import flatten_parameters, load_model
from peers.training.learning_rate import share_at
from peers.training.step import InnerStep, StepOptions
from swarm import events
from swarm.charter.components import outer_rule
from swarm.charter.manifest import Charter
from swarm.errors import DataError
from swarm.identity.peer_id import parse_peer_id
from swarm.storage.resume import read_initial_weights

Batches = Iterator[NDArray[np.int64]]


@dataclass(frozen=True)
class Replay:
    """Repeats the inner steps of a finished run in this process, without a swarm."""

    charter: Charter
    untrained: Any
    """The model with the run's initial weights. Only copies of it are trained."""
    options: StepOptions
    steering: Steering | None
    """The change of the learning rate that the members made during the run, if any."""
    batches: Mapping[str, Callable[[], Batches]]
    """For each peer ID, a function that returns the peer's batches, starting at the first."""
    stopped: threading.Event
    """Set this to interrupt the training threads, since Ctrl+C reaches only the main thread."""

    def train_alone(self, updates: Sequence[tuple[int, str, int]]) -> Any:
        """Return one model trained on the steps of all `updates` in turn, each given as (round, peer ID, steps)."""
        step = self._create_inner_step()
        peer_ids = {peer_id for _, peer_id, _ in updates}
        batches = {peer_id: self.batches[peer_id]() for peer_id in peer_ids}
        for round_number, peer_id, step_count in updates:
            self._train(step, batches[peer_id], round_number, step_count)
        return step.model

    def train_together(self, rounds: Mapping[int, Sequence[str]]) -> Any:
        """Return the model that results from averaging the peers' updates in the clear.

        In each round, the contributors train from the same base, and the charter's outer step applies their mean.

        Args:
            rounds: The IDs of the contributors, by round number.
        """
        steps: dict[str, InnerStep] = {}
        batches: dict[str, Batches] = {}
        for peer_id, open_batches in self.batches.items():
            steps[peer_id] = self._create_inner_step()
            batches[peer_id] = open_batches()

        base_N = flatten_parameters(self.untrained)
        rule = outer_rule(self.charter.outer)
        state_VN = rule.zero_state(base_N.size)
        for round_number, contributors in rounds.items():
            for peer_id in contributors:
                load_vector(steps[peer_id].model, base_N)
                self._train(steps[peer_id], batches[peer_id], round_number, self.charter.training.inner_steps)
            updates = [base_N - flatten_parameters(steps[peer_id].model) for peer_id in contributors]
            mean_N = np.mean(updates, axis=0, dtype=np.float32)
            rule.step(base_N, state_VN, mean_N, round_number, peers=len(contributors))

        model = deepcopy(self.untrained)
        load_vector(model, base_N)
        return model

    def _create_inner_step(self) -> InnerStep:
        return InnerStep(deepcopy(self.untrained), self.charter.training, probe("cpu"), self.options)

    def _train(self, step: InnerStep, batches: Batches, round_number: int, step_count: int) -> None:
        """Take `step_count` inner steps at the learning rates of the given round."""
        rate = self._unscheduled_rate(round_number)
        for step_index in range(step_count):
            if self.stopped.is_set():
                raise InterruptedError
            for group in step.inner.param_groups:
                group["lr"] = rate * share_at(self.charter.training, self.charter.lr_decay, round_number, step_index)
            step(torch.from_numpy(next(batches)))

    def _unscheduled_rate(self, round_number: int) -> float:
        """Return the round's learning rate before the schedule scales it."""
        steering = self.steering
        # Trainers receive a change with the base of the round that carries it, so it applies from the next round.
        if steering is not None and steering.from_round is not None and 0 < steering.from_round < round_number:
            return steering.inner_lr
        return self.charter.training.inner_lr


def score_all(
    settings: Settings,
    consortium: Consortium,
    run: SharedRounds,
    held_out: Mapping[str, Path],
    log: Callable[[str], None],
) -> dict[str, LanguageScore]:
    """Train the baselines, and return the held-out bits per byte of all models by language.

    The models are the untrained one, the Shared Base in `settings.out`, and the baselines.
    """
    torch.set_num_threads(1)
    charter = consortium.charter
    untrained = build(charter.model.config_json)
    initial_weights_N = read_initial_weights(consortium.initial_weights_path)
    assert initial_weights_N is not None, "`found` has written it"
    load_vector(untrained, initial_weights_N)
    shared = load_model(settings.out / "shared-base")
    reading = read_as(charter.model, untrained.config, str(consortium.tokenizer or ""))
    replay = _create_replay(charter, untrained, run, reading, settings.seed)

    # The models are given as functions, so that each one is trained in the thread that scores it.
    model_factories: dict[str, Callable[[], Any]] = {
        "untrained": partial(deepcopy, untrained),
        "shared": lambda: shared,
    }
    regions = list(dict.fromkeys(peer.region for peer in run.peers))
    for region in regions:
        model_factories[region] = partial(replay.train_alone, _list_updates(run.peers, region))
    if settings.privacy is not None:
        records = collect_rounds(run.peers)
        contributors = {record.round: record.contributors for record in records if record.contributors}
        model_factories["clear"] = partial(replay.train_together, contributors)

    scorers = {
        language: reading.text_scorer(read_scored_text(held_out[language]), charter.training.sequence_length)
        for language in sorted(held_out)
    }

    def train_and_score(name: str) -> dict[str, float]:
        model = model_factories[name]()
        by_language = {language: scorer(model) for language, scorer in scorers.items()}
        label = f"{name} alone" if name in regions else name
        log(f"scored {label}: {fmean(by_language.values()):.3f} bits per byte")
        return by_language

    with ThreadPoolExecutor(len(model_factories)) as threads:
        try:
            scores = dict(zip(model_factories, threads.map(train_and_score, model_factories), strict=True))
        finally:
            replay.stopped.set()

    return {
        language: LanguageScore(
            untrained=scores["untrained"][language],
            shared=scores["shared"][language],
            alone={region: scores[region][language] for region in regions},
            clear=scores["clear"][language] if "clear" in scores else None,
        )
        for language in scorers
    }


def _create_replay(charter: Charter, untrained: Any, run: SharedRounds, reading: Reading, seed: int) -> Replay:
    """Return a `Replay` whose samplers have the same text and seeds as those of the run's peers."""
    training = charter.training
    texts = {peer.id: _load_packed_text(peer, reading, charter) for peer in run.peers}

    def open_batches(peer_id: str) -> Batches:
        peer_seed = own_seed(seed, parse_peer_id(peer_id))
        return PackedSampler(texts[peer_id].shards, training.batch_size, training.sequence_length, peer_seed).batches()

    options = StepOptions(boundary=texts[run.peers[0].id].boundary)
    batches = {peer_id: partial(open_batches, peer_id) for peer_id in texts}
    return Replay(charter, untrained, options, run.steering, batches, threading.Event())


def _list_updates(peers: Sequence[PilotPeer], region: str) -> list[tuple[int, str, int]]:
    """Return (round, peer ID, steps) for every update that the region's peers computed, in order of rounds."""
    updates: list[tuple[int, str, int]] = []
    for peer in peers:
        if peer.region == region:
            updates.extend((update.round, peer.id, update.steps) for update in peer.find_events(events.UpdateReady))
    return sorted(updates)


def _load_packed_text(peer: PilotPeer, reading: Reading, charter: Charter) -> PackedText:
    """Return the token shards that the peer trained on.

    Under differential privacy the peer's trainer writes no shards, so they are created here.
    """
    data_folder = peer.member.data
    choice = select_data(data_folder, None)
    digest = digest_of(data_used(data_folder, choice.trained, peer.state))
    data = TrainerData(trained=tuple(map(DataFile.of, choice.trained)), rules=choice.rules, digest=digest)
    copy_folder = create_copy_folder(peer.state, data_folder)
    tokenizer = charter.model.tokenizer_digest
    try:
        return PackedText(packed_text(data, copy_folder, reading.encoding, tokenizer, lambda _: None, lambda _: None))
    except DataError as error:
        # Drop the advice after the semicolon, because it names an option of `tapestry join`.
        raise DataError(str(error).partition("; ")[0]) from None
