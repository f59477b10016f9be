"""The held-out loss on a run's corpora: which of them are scored, on how much text, and what goes into the records."""

from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from peers.data.shards.layout import ShardWriter
from peers.data.shards.mixture import Mixture
from peers.models.model import build
from peers.training.private_replay_text import PrivateReplayText
from peers.training.sequence_scoring import Passes
from peers.training.shared_loss import CorpusLoss
from peers.training.step import InnerStep, StepOptions
from peers.training.token_training import _follow_corpora
from swarm.charter.manifest import Corpus
from swarm.corpora import mailbox
from swarm.diloco.evaluation import Evaluations
from swarm.diloco.ranks import ALONE
from swarm.node.training.messages import HeldOut, Measured
from tests.unit.peers.training.small_trainer import CPU, PLAIN_TRAINING, SMALL_MODEL_CONFIG

LENGTH = 8
TRAINING = replace(PLAIN_TRAINING, inner_steps=30, batch_size=8, sequence_length=LENGTH)


class Trainer:
    """A `CorpusLoss` with the real schedule. It also plays the node, which offers corpora and receives messages."""

    def __init__(self, scratch: Path) -> None:
        self.scratch = scratch
        self.sent: list[Any] = []
        self.warnings: list[str] = []
        self.base_round = 0
        self.tokens: dict[str, np.ndarray] = {}
        self.step = InnerStep(build(SMALL_MODEL_CONFIG), TRAINING, CPU, StepOptions())
        end: Any = self
        self.evaluations = Evaluations(lambda: nullcontext(self.step.model), end, ALONE, fragments=1)

    def send(self, message: object) -> None:
        self.sent.append(message)

    def add_evaluation(self, evaluate: Any, *, is_recorded: bool = False) -> None:
        self.evaluations.add(evaluate, None, is_recorded=is_recorded)
        self.evaluations.run_new(self.base_round)

    def offer(self, **sequences: int) -> None:
        """Offer corpora of these sizes. The loss of the one named "main" is recorded."""
        corpora = [Corpus(name=name, digest=name, bytes=1, tokens=1, licences=(), share=0.5) for name in sequences]
        mailbox.write_mixture(self.scratch, corpora)
        mailbox.write_named_corpora(self.scratch, sequences)
        for name, count in sequences.items():
            if name not in self.tokens:
                self.tokens[name] = np.random.default_rng(len(self.tokens)).integers(1, 50, count * LENGTH)
                writer = ShardWriter(self.scratch / name, "int32")
                writer.add(self.tokens[name], ends_document=True)
                writer.close()
            shard = mailbox.ScoredShard(corpus=name, digest=name, path=str(self.scratch / f"{name}.tokens.bin"))
            offer = mailbox.ShardOffer(held_out=shard.path if name == "main" else "", scored=(shard,))
            mailbox.write_offer(mailbox.folder_of(self.scratch, name), offer)

    def context(self, parameters: int = 1000, *, has_own_text: bool = False) -> Any:
        return SimpleNamespace(
            charter=SimpleNamespace(training=TRAINING, model=SimpleNamespace(all_parameters=parameters)),
            provided=None if has_own_text else Mixture(self.scratch, TRAINING, seed=1),
            reading=SimpleNamespace(bos=None),
            device=CPU,
            scratch=self.scratch,
            ranks=ALONE,
            end=self,
            warn=self.warnings.append,
        )

    def start(self, parameters: int = 1000, *, has_own_text: bool = False) -> CorpusLoss:
        return _follow_corpora(self.context(parameters, has_own_text=has_own_text), self.step, self)

    def examples_after(self, round_number: int) -> dict[str, int]:
        scores = [message for message in self.sent if isinstance(message, Measured) and message.round == round_number]
        return {score.name: score.examples for score in scores}

    @property
    def recorded(self) -> list[float | None]:
        return [message.loss for message in self.sent if isinstance(message, HeldOut) and message.is_shared]


@pytest.fixture
def trainer(tmp_path: Path) -> Trainer:
    return Trainer(tmp_path)


def test_every_corpus_is_scored_and_one_that_is_too_small_is_named(trainer: Trainer) -> None:
    trainer.offer(main=7000, replay=2000, tiny=99)

    trainer.start()

    assert trainer.examples_after(0) == {"the run's text": 84, "main": 64, "replay": 20}
    [warning] = trainer.warnings
    assert "no held-out loss for tiny" in warning


def test_a_cpu_scores_less_text_with_a_large_model(trainer: Trainer) -> None:
    trainer.offer(main=7000)

    trainer.start(parameters=10**12)

    assert trainer.examples_after(0) == {"the run's text": 7}


def test_scores_follow_the_corpora_while_the_recorded_loss_stays_that_of_release_0_11(trainer: Trainer) -> None:
    trainer.offer(main=7000)
    loss = trainer.start()

    trainer.base_round = 1
    trainer.offer(main=7000, later=1000)
    loss.follow_changes()
    trainer.evaluations.run_for_last_record(1)

    trainer.base_round = 2
    trainer.offer(main=7000)
    loss.follow_changes()
    trainer.evaluations.run_all(2)

    assert trainer.examples_after(1) == {"the run's text": 74, "main": 64, "later": 10}
    assert trainer.examples_after(2) == {"the run's text": 64}
    # That release scores 3 % of a round's 240 sequences: every ninth of the 64 at the shard's end.
    held_out_T = trainer.tokens["main"][-(64 * LENGTH + 1) :]
    tokens_HL = torch.from_numpy(held_out_T).unfold(0, LENGTH + 1, LENGTH)[::9][:7].contiguous()
    expected = trainer.step.model(input_ids=tokens_HL, labels=tokens_HL).loss.item()
    assert trainer.recorded == pytest.approx([expected] * 3, rel=1e-5)


def test_a_peer_with_its_own_text_scores_the_replay_corpus_in_force_and_records_nothing(trainer: Trainer) -> None:
    loss = trainer.start(has_own_text=True)

    for round_number, name in enumerate(("first", "second"), start=1):
        trainer.base_round = round_number
        trainer.offer(**{name: 1000})
        loss.follow_changes()

        assert trainer.examples_after(round_number) == {f"replay:{name}": 10}
    assert not any(isinstance(message, HeldOut) for message in trainer.sent)


def test_private_training_finds_the_same_loss_on_the_replay_corpus(trainer: Trainer) -> None:
    trainer.offer(general=1000)
    context = trainer.context(has_own_text=True)

    trainer.start(has_own_text=True)
    CorpusLoss(context, trainer, partial(PrivateReplayText, context, Passes.of(trainer.step)))

    plain, private = trainer.sent
    assert (private.dataset, private.weights) == ("replay:general", plain.weights)
    assert private.pieces == pytest.approx(plain.pieces, rel=1e-3)
