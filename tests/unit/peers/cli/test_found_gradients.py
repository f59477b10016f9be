"""`tapestry found --mode gradient` makes each round one step of the trainers' optimizer, or says why it cannot."""

from pathlib import Path

import pytest
from safetensors.torch import save_model
from torch import nn

from swarm.charter import files
from swarm.charter.manifest import Charter
from tests.unit.peers.cli.invoking import expect_usage_error, run_command
from tests.unit.peers.cli.sample_model import write_tiny_config


def found(folder: Path, *options: object) -> Charter:
    """Found a run, check what all runs of this mode have in common, and return its charter."""
    output = run_command("found", folder / "run", "--name", "run", "--mode", "gradient", *options).stdout
    charter = files.read(folder / "run" / "charter.toml").charter

    assert "open data only" in output
    assert charter.has_declared_optimizer
    assert (charter.reduce.codec, charter.reduce.result_codec or "int8") == ("int8", "int8")
    assert (charter.training.late, charter.quorum.island) == ("drop", False)
    return charter


def test_a_model_with_batch_norm_gets_a_round_for_each_step(tmp_path: Path) -> None:
    save_model(nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3)), tmp_path / "net.safetensors")

    charter = found(tmp_path, "--adopt", tmp_path / "net.safetensors", "--open", "--warmup-steps", 100)

    assert (charter.training.due, charter.training.round_steps) == ("steps", 1)
    assert charter.model.statistics == 6
    assert charter.training.recipe.warmup_steps == 100


@pytest.mark.parametrize(
    ("options", "due", "round_steps"),
    [
        ("--tokens 1M", "steps", 1),
        ("--round-seconds 3 --verbose", "seconds", 1),
        ("--member a=DE --member b=DE --rounds 100 --inner-steps 4 --verbose", "steps", 4),
    ],
)
def test_the_built_in_trainer_gets_adamw_with_a_schedule(
    tmp_path: Path, options: str, due: str, round_steps: int
) -> None:
    charter = found(tmp_path, "--config", write_tiny_config(tmp_path), *options.split())

    recipe = charter.training.recipe
    assert (charter.training.due, charter.training.round_steps) == (due, round_steps)
    assert (recipe.optimizer, recipe.max_grad_norm, recipe.decays_vectors) == ("adamw", 1.0, False)
    assert recipe.warmup_steps > 0
    assert charter.lr_decay.tokens > 0 or charter.lr_decay.from_round == 81


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("--member a=DE --member b=DE --member c=DE --secure", "open data only"),
        ("--member a=DE --member b=FR --member c=ES", "--region all=DE,FR,ES"),
        ("--server-mbit 50", "--server-mbit has no effect"),
        ("--public", "trainers choose the optimizer"),
        ("--inner-optimizer muon", "AdamW, Adam or SGD"),
    ],
)
def test_what_the_mode_cannot_do_is_refused(tmp_path: Path, options: str, cause: str) -> None:
    message = expect_usage_error("found", tmp_path / "run", "--name", "run", "--mode", "gradient", *options.split())

    assert cause in message
    assert not list(tmp_path.iterdir())
