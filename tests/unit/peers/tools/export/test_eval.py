"""Tests `tapestry eval --text`: that its loss is that of transformers, and how a data policy limits what it reads.

The command also scores the run's initial weights, under "round0", if it can find them. `exported_model` comes from the
state folder `adopted_state`, whose run began from the pretrained `checkpoint`. The run of `byte_model_state` began
from random weights, and its tokens are bytes.
"""

import asyncio
import json
import math
from pathlib import Path
from typing import NoReturn

import msgspec
import numpy as np
import pytest

from peers.models import hub, locate
from swarm.chain.run import Run
from swarm.errors import ModelError
from swarm.storage.checkpoints import Checkpoints
from swarm.storage.store import DiskStore
from tests.command_line import tapestry
from tests.legacy_charters import legacy_charter
from tests.unit.peers.tools.build.inputs import HELD_OUT_FRENCH, MemberData
from tests.unit.peers.tools.export.adopted_run import ORIGIN, tapestry_json
from tests.unit.peers.tools.export.reference_loss import DOCUMENTS, compute_reference_loss
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY

WRONG_USAGE = 2


@pytest.fixture
def text(tmp_path: Path) -> Path:
    """A folder with the two reference documents in different formats, and a README that is not scored."""
    folder = tmp_path / "text"
    folder.mkdir()
    (folder / "a.txt").write_text(DOCUMENTS[0], encoding="utf-16", newline="\r\n")
    (folder / "b.jsonl").write_text(json.dumps({"text": DOCUMENTS[1]}))
    (folder / "README.md").write_text("About this text.")
    return folder


def test_export_is_scored_against_its_original_model(
    exported_model: Path, checkpoint: Path, text: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub_cache = {ORIGIN: checkpoint}
    monkeypatch.setattr(hub, "find_cached_snapshot", hub_cache.get)

    scores = tapestry_json("eval", exported_model, "--text", text)
    in_short_windows = tapestry_json("eval", exported_model, "--text", text, "--sequence-length", 3)

    assert scores["loss"] == pytest.approx(compute_reference_loss(exported_model), abs=1e-5)
    assert scores["round0"]["loss"] == pytest.approx(compute_reference_loss(checkpoint), abs=1e-5)
    total_bits = scores["loss"] * scores["tokens"] / math.log(2)
    total_bytes = len("".join(DOCUMENTS).encode())
    assert scores["bits_per_byte"] == pytest.approx(total_bits / total_bytes)
    # Short windows still score every token exactly once.
    assert in_short_windows["tokens"] == scores["tokens"]
    assert in_short_windows["bytes"] == scores["bytes"]


def test_byte_token_model_finds_its_initial_weights_by_checkpoint_or_seed(
    byte_model_state: Path, text: Path, tmp_path: Path
) -> None:
    model = tmp_path / "model"
    tapestry("export", byte_model_state, "--out", model)

    from_state = tapestry_json("eval", byte_model_state, "--text", text)
    from_export = tapestry_json("eval", model, "--text", text)
    of_round_0 = tapestry_json("eval", byte_model_state, "--text", text, "--round", 0)

    assert from_state == from_export
    assert from_state["loss"] == pytest.approx(compute_reference_loss(model), abs=1e-5)
    assert from_state["round0"]["loss"] == of_round_0["loss"]
    assert from_state["loss"] != of_round_0["loss"]


def test_initial_weights_can_be_given_in_three_forms_and_must_be_the_right_ones(
    exported_model: Path, checkpoint: Path, adopted_state: Path, text: Path
) -> None:
    evaluate = ("eval", exported_model, "--text", text)
    founders_file = adopted_state.with_name("charter.state0.safetensors")
    expected_loss = compute_reference_loss(checkpoint)

    for source in (checkpoint, adopted_state, founders_file):
        scores = tapestry_json(*evaluate, "--initial-weights", source)
        assert scores["round0"]["loss"] == pytest.approx(expected_loss, abs=1e-5)
    assert "gives other weights" in tapestry(*evaluate, "--initial-weights", exported_model, code=1)


def test_missing_initial_weights_are_explained(
    exported_model: Path, text: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_to_download(model: str) -> NoReturn:
        raise ModelError("the hub is out of reach")

    monkeypatch.setattr(locate, "resolve", fail_to_download)

    scores = tapestry_json("eval", exported_model, "--text", text)

    assert scores["round0"] is None
    assert "out of reach): give --initial-weights" in scores["warnings"][0]


@pytest.mark.parametrize(
    ("origin", "kept_rounds"),
    [
        pytest.param("folder", [3, 2, 0], id="from the founder's own folder"),
        pytest.param(ORIGIN, [3, 2], id="can be downloaded again"),
        pytest.param("", [3, 2], id="can be made again from the seed"),
    ],
)
def test_peers_keep_initial_weights_that_have_no_other_source(
    origin: str, kept_rounds: list[int], tmp_path: Path
) -> None:
    charter = legacy_charter(3)
    model = msgspec.structs.replace(charter.model, origin=origin)
    run = Run(msgspec.structs.replace(charter, model=model))
    store = DiskStore(tmp_path)
    Checkpoints(run, OWN_IDENTITY.peer_id, store, lambda event: None)  # This tells the store what to keep.

    for round_number in range(4):
        asyncio.run(store.save_snapshot(round_number, [np.zeros(1, np.float32)]))

    assert store.snapshots() == kept_rounds


def test_the_limit_is_stated_and_shared_between_files(byte_model_state: Path, text: Path) -> None:
    (text / "a.txt").write_text("a" * 10_000)
    (text / "c.txt").write_text("c" * 10_000)

    output = tapestry("eval", byte_model_state, "--text", text, "--max-tokens", 500)

    assert output.startswith("500 tokens from 3 of 3 files")
    assert "the limit is --max-tokens 500" in output


@pytest.fixture
def member_data(tmp_path: Path) -> MemberData:
    """A folder with a policy, which allows two files for evaluation, but not `notes.txt`."""
    return MemberData(tmp_path / "data")


def test_policy_applies_whether_text_is_a_file_its_folder_or_a_parent(
    byte_model_state: Path, member_data: MemberData
) -> None:
    evaluate = ("eval", byte_model_state, "--max-tokens", 500)

    for folder in (member_data.folder, member_data.folder.parent):
        scores = tapestry_json(*evaluate, "--text", folder)
        assert scores["files"] == 2
        assert "leaves out 1 of 3" in scores["warnings"][0]
    assert "[purpose_mismatch]" in tapestry(*evaluate, "--text", member_data.folder / "notes.txt", code=1)


def test_policy_may_demand_a_country_and_a_sandbox(byte_model_state: Path, member_data: MemberData) -> None:
    file = member_data.add(HELD_OUT_FRENCH, "held/fr.txt", "la rivière", uses=["evaluation"], label="sovereign")
    evaluate = ("eval", byte_model_state, "--max-tokens", 500, "--text", file)

    assert "give --jurisdiction DE" in tapestry(*evaluate, code=1)
    assert tapestry_json(*evaluate, "--jurisdiction", "DE")["files"] == 1

    member_data.isolation = "confined"
    member_data.write_policy()
    assert "[isolation_too_low]" in tapestry(*evaluate, "--jurisdiction", "DE", code=1)


def test_a_wrong_field_or_sequence_length_is_named(byte_model_state: Path, text: Path) -> None:
    evaluate = ("eval", byte_model_state, "--text", text)

    assert "no field 'body', but text (--field" in tapestry(*evaluate, "--field", "body", code=1)
    assert "at most 128" in tapestry(*evaluate, "--sequence-length", 129, code=WRONG_USAGE)


def test_files_that_are_left_out_are_named(byte_model_state: Path, text: Path) -> None:
    (text / "more.zip").write_bytes(bytes(9000))

    scores = tapestry_json("eval", byte_model_state, "--text", text, "--max-tokens", 50)

    assert {file["path"] for file in scores["left_out"]} == {"README.md", "more.zip"}
    assert "most of the data is left out" in scores["warnings"][-1]


def test_a_missing_folder_an_empty_one_and_an_empty_file_are_told_apart(byte_model_state: Path, tmp_path: Path) -> None:
    folder = tmp_path / "text"
    evaluate = ("eval", byte_model_state, "--text", folder)
    assert "does not exist" in tapestry(*evaluate, code=WRONG_USAGE)

    folder.mkdir()
    assert "holds no text" in tapestry(*evaluate, code=1)

    (folder / "a.txt").touch()
    assert "too short" in tapestry(*evaluate, code=1)
