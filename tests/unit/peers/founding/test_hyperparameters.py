"""The hyperparameters that `found` chooses, and the learning rate schedule that follows from them."""

import json

import pytest
from msgspec.structs import replace

from peers.cli.arguments import parse_count
from peers.founding.hyperparameters import with_hyperparameters
from peers.founding.options import RunOptions
from peers.founding.throughput import gpu_seconds
from peers.training.learning_rate import share_at
from swarm.charter.manifest import MIN_SHARE, Charter
from swarm.charter.needs import with_needs
from swarm.charter.rules import MAX_RUN_TOKENS, check_charter
from swarm.errors import UsageError
from tests.unit.charter import samples


def chosen(parameters: float, *, is_pretrained: bool = False, context: int = 8192, **typed: int) -> Charter:
    draft = samples.charter()
    model = replace(
        draft.model,
        parameters=int(parameters),
        checkpoint_digest="a" * 64 * is_pretrained,
        config_json=json.dumps({"text_config": {"max_position_embeddings": context}}),
    )
    run = replace(draft.run, expires=draft.run.created + 90 * 86_400)
    charter = with_needs(with_hyperparameters(replace(draft, model=model, run=run), RunOptions(**typed)))
    check_charter(charter)
    return charter


@pytest.mark.parametrize(
    ("parameters", "is_pretrained", "wanted"),
    [
        (1e6, False, (2e-3, 2, 256, 4)),
        (55e6, False, (1.4e-3, 4000, 1024, 64)),
        (1e9, False, (7e-4, 4000, 2048, 32)),
        (1e6, True, (3e-5, 2, 256, 4)),
        (135e6, True, (3e-5, 100, 2048, 16)),
        (1e9, True, (3e-5, 100, 2048, 32)),
        (7e9, True, (1.8e-5, 100, 2048, 32)),
    ],
)
def test_hyperparameters_depend_on_model_size_and_pretraining(
    parameters: float, is_pretrained: bool, wanted: tuple[float, ...]
) -> None:
    training = chosen(parameters, is_pretrained=is_pretrained).training
    assert (training.inner_lr, training.recipe.warmup_steps, training.sequence_length, training.batch_size) == wanted
    work_s = gpu_seconds(int(parameters), training.inner_steps * training.batch_size * training.sequence_length)
    assert work_s < 0.01 if parameters == 1e6 else work_s > 60


def test_a_short_context_gives_more_sequences_a_step() -> None:
    training = chosen(1e9, context=512).training
    assert (training.sequence_length, training.batch_size) == (512, 128)


@pytest.mark.parametrize("peers", [1, 8, 50])
@pytest.mark.parametrize("typed", [{}, {"warmup_steps": 10**6}])
def test_warm_up_and_decay_keep_their_shares_of_the_tokens_in_any_swarm(peers: int, typed: dict[str, int]) -> None:
    charter = chosen(135e6, is_pretrained=True, tokens=10**8, batch_size=2, inner_steps=4, **typed)
    training = charter.training
    for number, tokens in enumerate(range(0, 11 * 10**7, peers * 4 * 2 * 2048), 1):
        share = share_at(training, charter.lr_decay, number, 0, tokens)
        done = tokens / 10**8
        if done < 0.1:
            assert 0 < share <= (0.01 if number == 1 else 1)
        else:
            assert share == pytest.approx(1 if done <= 0.8 else max(MIN_SHARE, 5 * (1 - done)))


@pytest.mark.parametrize("text", ["1500000", "1,500,000", "1_500_000", "1 500 000", "1.5M", " 1.5 m", "1.5e6", "1500k"])
def test_tokens_are_read_as_people_write_them(text: str) -> None:
    assert parse_count(text, "--tokens", MAX_RUN_TOKENS) == 1_500_000


@pytest.mark.parametrize("text", ["", "0", "-5", "1,5M", "1,500M", "1.500", "1.000.000", "nan", "1e99", "9" * 5000])
def test_ambiguous_and_impossible_counts_are_refused(text: str) -> None:
    with pytest.raises(UsageError, match="write it as"):
        parse_count(text, "--tokens", MAX_RUN_TOKENS)
