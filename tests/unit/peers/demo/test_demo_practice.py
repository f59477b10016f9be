"""The yardsticks of the pilot's Shared Base: inner steps like the swarm's, and scores of the same bytes."""

import json
from collections.abc import Iterator
from pathlib import Path

import msgspec
import numpy as np
import pytest
from numpy.typing import NDArray

from peers.demo.ground import lay_out
from peers.demo.practice import Practice, held_out_scores
from peers.demo.settings import Settings
from peers.demo.terms import BYTES, PLAIN, PilotTier, terms_of
from peers.demo.workbench import MakeTokenizer, make_tokenizer
from peers.models.model import build, load_vector
from peers.models.reading import read_as
from swarm.errors import ModelError
from tests.unit.charter import samples
from tests.unit.diloco.fake_node import vector_of
from tests.unit.peers.demo.test_demo_privacy import texts
from tests.unit.peers.training.test_trainer_steps import CONFIG, DECAY, NEW, ROUNDS, halve, sampler_of, shard, trained

__all__ = ["shard"]
TIERS: tuple[PilotTier | None, ...] = (None, "dp", "secagg")


class GoesOn:
    """Batches from round to round, as the built-in trainer takes them."""

    def __init__(self, shard: Path) -> None:
        self._batches = sampler_of(shard).batches()

    def batches(self, round_number: int) -> Iterator[NDArray[np.int64]]:
        return self._batches


def test_practice_makes_the_steps_of_the_built_in_trainer(shard: Path, tmp_path: Path) -> None:
    practice = Practice(build(CONFIG, seed=2), NEW, DECAY, GoesOn(shard))
    base_N = vector_of(practice.model)
    updates, _ = trained(NEW, shard, tmp_path)
    assert len(updates) == ROUNDS
    for number, update_N in enumerate(updates, 1):
        load_vector(practice.model, base_N)
        practice.learn(number, NEW.inner_steps)
        np.testing.assert_allclose(base_N - vector_of(practice.model), update_N, rtol=1e-4, atol=1e-7)
        base_N = halve(base_N, update_N, number)


def test_one_tokenizer_serves_all_regions_and_scores_stay_per_byte(tmp_path: Path) -> None:
    settings = Settings(rounds=2, out=tmp_path / "out", seed=0, data=texts(tmp_path / "data"))
    settings.out.mkdir()
    ground = lay_out(settings, BYTES, lambda _: None)
    folders = {member.region.name: (str(member.data),) for member in ground.members}
    folder = tmp_path / "tokenizer"
    facts = make_tokenizer(MakeTokenizer(regions=folders, vocabulary=300, folder=str(folder)))
    assert facts.config["vocab_size"] == 300
    assert facts.bytes_per_token.keys() == folders.keys()
    assert all(1.2 < each < 3 for each in facts.bytes_per_token.values()), "pairs of letters have become tokens"

    model = build(json.dumps({**json.loads(CONFIG), **facts.config}))
    named = msgspec.structs.replace(samples.charter().model, tokenizer_digest=facts.digest)
    held_out = {language: str(path) for language, path in ground.corpus.held_out.items()}
    scores = held_out_scores(model, read_as(named, model.config, str(folder)), held_out, window=64)
    for language, bits in scores.items():
        region = next(each.name for each in ground.regions if language in each.jurisdictions)
        # A model that knows nothing needs as many bits for a token as its vocabulary has.
        assert bits == pytest.approx(np.log2(300) / facts.bytes_per_token[region], rel=0.05)
    with pytest.raises(ModelError, match="is not the one this run began with"):
        read_as(msgspec.structs.replace(named, tokenizer_digest="0" * 64), model.config, str(folder))


def test_only_open_text_gives_all_regions_a_vocabulary() -> None:
    assert terms_of(None) is PLAIN and PLAIN.vocabulary
    others = (terms_of("dp"), terms_of("secagg"), *(terms_of(each, has_open_text=False) for each in TIERS))
    assert not any(terms.vocabulary for terms in others)
