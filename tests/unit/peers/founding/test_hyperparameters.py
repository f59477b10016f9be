"""Tests the hyperparameters that `tapestry found` chooses, and the learning rate schedule that follows from them."""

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
from tests.unit.peers.founding.charters import DAY_S, RUN_DAYS

TOY_PARAMETERS = 1e6


def choose_hyperparameters(
    parameters: float, *, is_pretrained: bool = False, context_length: int = 8192, **typed_options: int
) -> Charter:
    """Return a checked charter with the hyperparameters for such a model."""
    draft = samples.charter()
    model = replace(
        draft.model,
        parameters=int(parameters),
        checkpoint_digest="a" * 64 if is_pretrained else "",
        config_json=json.dumps({"text_config": {"max_position_embeddings": context_length}}),
    )
    run = replace(draft.run, expires=draft.run.created + RUN_DAYS * DAY_S)
    charter = with_needs(with_hyperparameters(replace(draft, model=model, run=run), RunOptions(**typed_options)))
    check_charter(charter)
    return charter


@pytest.mark.parametrize(
    ("parameters", "origin", "inner_lr", "warmup_steps", "sequence_length", "batch_size"),
    [
        # The rate falls with the fourth root of the size, and is far lower for a pretrained model.
        (TOY_PARAMETERS, "new", 2e-3, 2, 256, 4),
        (55e6, "new", 1.4e-3, 4000, 1024, 64),
        (1e9, "new", 7e-4, 4000, 2048, 32),
        (TOY_PARAMETERS, "pretrained", 3e-5, 2, 256, 4),
        (135e6, "pretrained", 3e-5, 100, 2048, 16),
        (1e9, "pretrained", 3e-5, 100, 2048, 32),
        (7e9, "pretrained", 1.8e-5, 100, 2048, 32),
    ],
)
def test_hyperparameters_depend_on_model_size_and_pretraining(
    parameters: float, origin: str, inner_lr: float, warmup_steps: int, sequence_length: int, batch_size: int
) -> None:
    training = choose_hyperparameters(parameters, is_pretrained=origin == "pretrained").training

    assert training.inner_lr == inner_lr
    assert training.recipe.warmup_steps == warmup_steps
    assert training.sequence_length == sequence_length
    assert training.batch_size == batch_size

    # The inner steps keep a gaming GPU busy for over a minute, except with a toy, which is meant for CPUs.
    inner_steps_s = gpu_seconds(int(parameters), training.inner_steps * batch_size * sequence_length)
    if parameters == TOY_PARAMETERS:
        assert inner_steps_s < 0.01
    else:
        assert inner_steps_s > 60


@pytest.mark.parametrize(
    ("options", "context_length", "inner_lr", "sequence_length"),
    [
        pytest.param({}, 131_072, 1.8e-5, 2048, id="text of unknown size"),
        pytest.param({"tokens": 10**9}, 131_072, 1.8e-5, 2048, id="short"),
        pytest.param({"tokens": 10**11}, 131_072, 3.4e-5, 4096, id="long"),
        pytest.param({"tokens": 10**11, "tflops": 3200}, 131_072, 3.4e-5, 8192, id="long, on clusters"),
        pytest.param({"tokens": 10**13}, 1024, 3.7e-5, 1024, id="both have limits"),
    ],
)
def test_a_long_continuation_gets_a_higher_rate_and_longer_sequences(
    options: dict[str, int], context_length: int, inner_lr: float, sequence_length: int
) -> None:
    training = choose_hyperparameters(8e9, is_pretrained=True, context_length=context_length, **options).training

    assert training.inner_lr == inner_lr
    assert training.sequence_length == sequence_length


def test_a_short_context_gives_more_sequences_a_step() -> None:
    training = choose_hyperparameters(1e9, context_length=512).training

    assert training.sequence_length == 512
    assert training.batch_size == 128, "a step has as many tokens as the usual 32 sequences of 2,048"


@pytest.mark.parametrize("peers", [1, 8, 50])
@pytest.mark.parametrize("warmup_option", [{}, {"warmup_steps": 10**6}], ids=["usual warm-up", "far too long"])
def test_warm_up_and_decay_keep_their_shares_of_the_tokens_in_any_swarm(
    peers: int, warmup_option: dict[str, int]
) -> None:
    """The rate rises during at most the first tenth of the planned tokens, and falls linearly over the last fifth."""
    planned_tokens = 10**8
    charter = choose_hyperparameters(
        135e6, is_pretrained=True, tokens=planned_tokens, batch_size=2, inner_steps=4, **warmup_option
    )
    training = charter.training
    round_tokens = peers * training.inner_steps * training.batch_size * training.sequence_length
    tokens_before_each_round = range(0, planned_tokens * 11 // 10, round_tokens)

    for round_number, tokens in enumerate(tokens_before_each_round, start=1):
        share_of_peak_rate = share_at(training, charter.lr_decay, round_number, step=0, tokens=tokens)

        progress = tokens / planned_tokens
        if round_number == 1:
            assert 0 < share_of_peak_rate <= 0.01
        elif progress < 0.1:
            assert 0 < share_of_peak_rate <= 1
        elif progress <= 0.8:
            assert share_of_peak_rate == pytest.approx(1)
        else:
            assert share_of_peak_rate == pytest.approx(max(MIN_SHARE, (1 - progress) / 0.2))


@pytest.mark.parametrize("text", ["1500000", "1,500,000", "1_500_000", "1 500 000", "1.5M", " 1.5 m", "1.5e6", "1500k"])
def test_tokens_are_read_as_people_write_them(text: str) -> None:
    assert parse_count(text, "--tokens", MAX_RUN_TOKENS) == 1_500_000


@pytest.mark.parametrize("text", ["", "0", "-5", "1,5M", "1,500M", "1.500", "1.000.000", "nan", "1e99", "9" * 5000])
def test_ambiguous_and_impossible_counts_are_refused(text: str) -> None:
    with pytest.raises(UsageError, match="write it as"):
        parse_count(text, "--tokens", MAX_RUN_TOKENS)
