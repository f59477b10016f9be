"""Trains the models that the Shared Base is compared with, and scores all of them on the same held-out text.

alone    one model per region makes the inner steps that the region's peers made, on the batches that they drew
clear    under a privacy tier: the run's rounds once more, with a plain mean that has no masks, clipping or noise

Steps, sampler and rate are the built-in trainer's. Models train in threads, since torch computes without the GIL.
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
from swarm.chain.run import outer_rule
from swarm.charter.manifest import Charter
from swarm.errors import DataError
from swarm.identity.peer_id import parse_peer_id
from swarm.storage.resume import read_initial_weights

Batches = Iterator[NDArray[np.int64]]


@dataclass(frozen=True)
class Replay:
    """Inner steps of a run, made again without a swarm. The methods return the trained model."""

    charter: Charter
    untrained: Any
    """State 0."""
    options: StepOptions
    steering: Steering | None
    batches: Mapping[str, Callable[[], Batches]]
    """By peer, its batches from the first one on."""
    stopped: threading.Event
    """Ends the work early, since Ctrl+C reaches only the main thread."""

    def train_alone(self, updates: Sequence[tuple[int, str, int]]) -> Any:
        """One model makes the steps of all these updates, each given as (round, peer, steps)."""
        step, batches = self._new_step(), {peer: self.batches[peer]() for peer in {peer for _, peer, _ in updates}}
        for number, peer, steps in updates:
            self._train(step, batches[peer], number, steps)
        return step.model

    def train_together(self, rounds: Mapping[int, Sequence[str]]) -> Any:
        """Each round's peers train from the same base, and the charter's outer step takes their mean."""
        trainers = {peer: (self._new_step(), batches()) for peer, batches in self.batches.items()}
        base_N, rule = flatten_parameters(self.untrained), outer_rule(self.charter.outer)
        state_VN = rule.zero_state(base_N.size)
        for number, peers in rounds.items():
            for step, batches in (trainers[peer] for peer in peers):
                load_vector(step.model, base_N)
                self._train(step, batches, number, self.charter.training.inner_steps)
            mean_N = np.mean([base_N - flatten_parameters(trainers[peer][0].model) for peer in peers], axis=0)
            rule.step(base_N, state_VN, mean_N, number, peers=len(peers))
        model = deepcopy(self.untrained)
        load_vector(model, base_N)
        return model

    def _new_step(self) -> InnerStep:
        return InnerStep(deepcopy(self.untrained), self.charter.training, probe("cpu"), self.options)

    def _train(self, step: InnerStep, batches: Batches, number: int, steps: int) -> None:
        training, steering = self.charter.training, self.steering
        rate = steering.inner_lr if steering and 0 < (steering.from_round or 0) < number else training.inner_lr
        for made in range(steps):
            if self.stopped.is_set():
                raise InterruptedError
            for group in step.inner.param_groups:
                group["lr"] = rate * share_at(training, self.charter.lr_decay, number, made)
            step(torch.from_numpy(next(batches)))


def score_all(
    settings: Settings,
    consortium: Consortium,
    run: SharedRounds,
    held_out: Mapping[str, Path],
    say: Callable[[str], None],
) -> dict[str, LanguageScore]:
    """Bits per byte by language: of state 0, of the Shared Base in `settings.out`, and of the baselines."""
    torch.set_num_threads(1)
    charter, training, peers = consortium.charter, consortium.charter.training, run.peers
    untrained, state0_N = build(charter.model.config_json), read_initial_weights(consortium.state0_path)
    assert state0_N is not None, "`charter new` has written it"
    load_vector(untrained, state0_N)
    shared = load_model(settings.out / "shared-base")
    reading = read_as(charter.model, untrained.config, str(consortium.tokenizer or ""))
    texts = {peer.id: _packed(peer, reading, charter) for peer in peers}

    def batches(peer: str) -> Batches:
        seed = own_seed(settings.seed, parse_peer_id(peer))
        return PackedSampler(texts[peer].shards, training.batch_size, training.sequence_length, seed).batches()

    options = StepOptions(boundary=texts[peers[0].id].boundary)
    drawn = {peer: partial(batches, peer) for peer in texts}
    replay = Replay(charter, untrained, options, run.steering, drawn, threading.Event())
    models: dict[str, Callable[[], Any]] = {"untrained": partial(deepcopy, untrained), "shared": lambda: shared}
    regions = list(dict.fromkeys(peer.region for peer in peers))
    for region in regions:
        ours = [(peer, update) for peer in peers if peer.region == region for update in peer.of(events.UpdateReady)]
        models[region] = partial(
            replay.train_alone, sorted((update.round, peer.id, update.steps) for peer, update in ours)
        )
    if settings.privacy is not None:
        counted = {record.round: record.contributors for record in collect_rounds(peers) if record.contributors}
        models["clear"] = partial(replay.train_together, counted)
    scorers = {
        each: reading.scorer_of(read_scored_text(held_out[each]), training.sequence_length) for each in sorted(held_out)
    }

    def score(name: str) -> dict[str, float]:
        model = models[name]()
        scores = {language: scorer(model) for language, scorer in scorers.items()}
        say(f"scored {name}{' alone' * (name in regions)}: {fmean(scores.values()):.3f} bits per byte")
        return scores

    with ThreadPoolExecutor(len(models)) as threads:
        try:
            found = dict(zip(models, threads.map(score, models), strict=True))
        finally:
            replay.stopped.set()
    return {
        language: LanguageScore(
            untrained=found["untrained"][language],
            shared=found["shared"][language],
            alone={region: found[region][language] for region in regions},
            clear=found["clear"][language] if "clear" in found else None,
        )
        for language in scorers
    }


def _packed(peer: PilotPeer, reading: Reading, charter: Charter) -> PackedText:
    """The token shards that the peer's trainer has made. Under differential privacy it made none, so this does."""
    data = peer.member.data
    choice = select_data(data, None)
    digest = digest_of(data_used(data, choice.trained, peer.state))
    given = TrainerData(trained=tuple(map(DataFile.of, choice.trained)), rules=choice.rules, digest=digest)
    place, tokenizer = create_copy_folder(peer.state, data), charter.model.tokenizer_digest
    try:
        return PackedText(packed_text(given, place, reading.encoding, tokenizer, lambda _: None, lambda _: None))
    except DataError as error:  # its remedy names an option of `tapestry peer`
        raise DataError(str(error).partition("; ")[0]) from None
