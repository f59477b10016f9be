"""Tests the reading of a *recipe*, the TOML file that lists the stages in which a member fine-tunes the Shared Base.

`cpt` continues pretraining and `dpo` trains on preferences. The table `[gate]` sets the limits of the quality check,
and `[canaries]` the secrets that are planted in the data to test for memorisation. Both apply to every stage.
"""

from pathlib import Path

import pytest

from peers.tools.build.recipe import StageRequest, read_recipe
from peers.tools.build.settings import Canaries, Limits, Settings
from swarm.errors import DataError, UsageError

VALID_RECIPE = """version = 1

[[stage]]
stage = "cpt"
data = ["notes"]
steps = 20
learning_rate = 1e-4

[[stage]]
stage = "dpo"
data = ["choices", "more choices"]
method = "full"
beta = 0.3

[gate]
retention_factor = 1.5

[canaries]
count = 3
"""


@pytest.fixture
def recipe(tmp_path: Path) -> Path:
    return tmp_path / "recipe.toml"


def test_recipe_yields_its_stages_in_order(recipe: Path) -> None:
    recipe.write_text(VALID_RECIPE)

    stages = read_recipe(recipe)

    canaries = Canaries(count=3)
    limits = Limits(retention_factor=1.5)
    assert stages == (
        StageRequest("cpt", ("notes",), "lora", Settings(steps=20, learning_rate=1e-4), canaries, limits),
        StageRequest("dpo", ("choices", "more choices"), "full", Settings(beta=0.3), canaries, limits),
    )


@pytest.mark.parametrize(
    ("valid_text", "invalid_text", "cause"),
    [
        ("version = 1", "version = 2", "version"),
        ('"cpt"', '"pretrain"', "pretrain"),
        ("steps = 20", "stepps = 20", "stepps"),
        ("steps = 20", "steps = 0", "steps is 0, expected a number above 0"),
        ("steps = 20", "steps = 20\nsequence_length = 63", "sequence_length is 63, at least 64"),
        ("learning_rate = 1e-4", "learning_rate = nan", "learning_rate is nan"),
        ("learning_rate = 1e-4", "learning_rate = -1.0", "learning_rate is -1.0"),
        ("beta = 0.3", "beta = inf", "beta is inf"),
        ("retention_factor = 1.5", "retention_factor = 0.0", "retention_factor is 0.0"),
        # A canary that is ranked among 1,024 secrets can have an exposure of at most 10 bits.
        ("retention_factor = 1.5", "max_exposure_bits = 10.0", "would refuse nothing"),
        # The first stage makes 20 steps of 8 sequences.
        ("count = 3", "count = 161", "sees 160 sequences, too few for 161 canaries"),
        ("count = 3", "alternatives = 0", "alternatives is 0"),
        ('["notes"]', "[]", "names no data set"),
        ('data = ["notes"]\n', "", "data"),
        ("[[stage]]", "[[stage", "is not TOML"),
    ],
)
def test_invalid_recipe_is_refused_with_the_cause(recipe: Path, valid_text: str, invalid_text: str, cause: str) -> None:
    recipe.write_text(VALID_RECIPE.replace(valid_text, invalid_text, 1))

    with pytest.raises(DataError, match=r"recipe\.toml") as caught:
        read_recipe(recipe)

    assert cause in str(caught.value)


def test_missing_recipe_is_wrong_usage(recipe: Path) -> None:
    with pytest.raises(UsageError, match="does not exist"):
        read_recipe(recipe)


def test_recipe_without_stages_is_refused(recipe: Path) -> None:
    recipe.write_text("version = 1\nstage = []\n")

    with pytest.raises(DataError, match="has no"):
        read_recipe(recipe)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_recipe_accepts_crlf_and_unicode_encodings(recipe: Path, encoding: str) -> None:
    recipe.write_text(VALID_RECIPE)
    expected_stages = read_recipe(recipe)

    recipe.write_bytes(VALID_RECIPE.replace("\n", "\r\n").encode(encoding))

    assert read_recipe(recipe) == expected_stages


def test_recipe_in_a_legacy_encoding_is_refused_with_its_line(recipe: Path) -> None:
    recipe.write_bytes(VALID_RECIPE.replace('"notes"', '"Führung"').encode("cp1252"))

    with pytest.raises(DataError, match=r"recipe\.toml, line 5: not UTF-8 text.*save it as UTF-8"):
        read_recipe(recipe)
