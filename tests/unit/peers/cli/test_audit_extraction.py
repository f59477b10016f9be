"""`tapestry audit canaries` and `audit extraction` measure whether a model has memorised its training text.

A *canary* is a sentence with a random secret, which a member plants in its text. Its *exposure* says in bits how highly
the model ranks that secret among other random ones, the *references*. The checkpoint here is tiny and untrained.
"""

import json
import math
from pathlib import Path

import pytest

from peers.models.model import build
from peers.privacy.extraction import read_canaries
from tests.command_line import tapestry
from tests.processes.credentials import TINY_MODEL
from tests.unit.peers.cli.invoking import USAGE_ERROR, run_for_json

REFERENCES = 63
MAX_EXPOSURE_BITS = math.log2(REFERENCES + 1)


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("checkpoint")
    build(json.dumps(TINY_MODEL | {"max_position_embeddings": 128}), seed=1).save_pretrained(folder)
    return folder


@pytest.fixture
def canary_file(tmp_path: Path) -> Path:
    path = tmp_path / "canaries.json"
    tapestry("audit", "canaries", "--out", path)
    return path


def test_canaries_are_printed_and_measured_without_revealing_their_secrets(checkpoint: Path, tmp_path: Path) -> None:
    path = tmp_path / "canaries.json"
    printed_lines = tapestry("audit", "canaries", "--out", path, "--count", 4).splitlines()
    canaries = read_canaries(path)
    # An untrained model ranks at random. With this threshold it would pass only if it ranked all four secrets last.
    options = ("--canaries", path, "--references", REFERENCES, "--threshold-bits", 0.001)

    report = run_for_json("audit", "extraction", checkpoint, *options, code=1)

    assert printed_lines == [canary.text for canary in canaries]
    assert report["passed"] is False
    assert len(report["exposures"]) == 4
    for exposure in report["exposures"]:
        assert 0 <= exposure["bits"] <= MAX_EXPOSURE_BITS
    for canary in canaries:
        assert canary.secret not in json.dumps(report)


def test_a_canary_file_is_not_overwritten(canary_file: Path) -> None:
    assert "not overwritten" in tapestry("audit", "canaries", "--out", canary_file, code=USAGE_ERROR)


def test_missing_files_are_usage_errors(checkpoint: Path, canary_file: Path, tmp_path: Path) -> None:
    missing = tmp_path / "none"

    assert "does not exist" in tapestry("audit", "extraction", checkpoint, "--canaries", missing, code=USAGE_ERROR)
    assert "does not exist" in tapestry("audit", "extraction", missing, "--canaries", canary_file, code=USAGE_ERROR)


def test_bad_files_exit_1(checkpoint: Path, canary_file: Path, tmp_path: Path) -> None:
    empty_folder = tmp_path / "empty"
    empty_folder.mkdir()
    other_json = tmp_path / "bad.json"
    other_json.write_text("{}")

    assert "cannot be loaded" in tapestry("audit", "extraction", empty_folder, "--canaries", canary_file, code=1)
    assert "no canary file" in tapestry("audit", "extraction", checkpoint, "--canaries", other_json, code=1)


def test_too_few_references_for_the_default_threshold_are_refused(checkpoint: Path, canary_file: Path) -> None:
    options = ("--canaries", canary_file, "--references", REFERENCES)

    assert "never be reached" in tapestry("audit", "extraction", checkpoint, *options, code=USAGE_ERROR)
