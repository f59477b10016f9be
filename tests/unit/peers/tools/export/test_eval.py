"""`tapestry eval`: its loss matches transformers, how it finds the initial weights, and how a policy limits it."""

import asyncio
import json
import math
import shutil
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
from tests.simulation import make_charter
from tests.unit.peers.tools.build.inputs import HELD_OUT_FRENCH, MemberData
from tests.unit.peers.tools.export.adopted_run import ORIGIN, tapestry_json
from tests.unit.peers.tools.export.reference_loss import DOCUMENTS, compute_reference_loss
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY


@pytest.fixture
def text(tmp_path: Path) -> Path:
    (tmp_path / "text").mkdir()
    (tmp_path / "text" / "a.txt").write_text(DOCUMENTS[0], encoding="utf-16", newline="\r\n")
    (tmp_path / "text" / "b.jsonl").write_text(json.dumps({"text": DOCUMENTS[1]}))
    (tmp_path / "text" / "README.md").write_text("About this text.")
    return tmp_path / "text"


def test_export_is_scored_against_its_original_model(
    exported: Path, checkpoint: Path, text: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hub, "find_cached_snapshot", {ORIGIN: checkpoint}.get)
    found = tapestry_json("eval", exported, "--text", text)
    assert found["loss"] == pytest.approx(compute_reference_loss(exported), abs=1e-5)
    assert found["round0"]["loss"] == pytest.approx(compute_reference_loss(checkpoint), abs=1e-5)
    bits = found["loss"] * found["tokens"] / math.log(2)
    assert found["bits_per_byte"] == pytest.approx(bits / len("".join(DOCUMENTS).encode()))
    short = tapestry_json("eval", exported, "--text", text, "--sequence-length", 3)
    assert (short["tokens"], short["bytes"]) == (found["tokens"], found["bytes"])


def test_byte_token_model_finds_its_initial_weights_by_checkpoint_or_seed(
    of_bytes: Path, text: Path, tmp_path: Path
) -> None:
    tapestry("export", of_bytes, "--out", tmp_path / "m")
    found = tapestry_json("eval", of_bytes, "--text", text)
    assert found == tapestry_json("eval", tmp_path / "m", "--text", text)
    assert found["loss"] == pytest.approx(compute_reference_loss(tmp_path / "m"), abs=1e-5)
    assert (
        found["round0"]["loss"]
        == tapestry_json("eval", of_bytes, "--text", text, "--round", 0)["loss"]
        != found["loss"]
    )


def test_missing_initial_weights_are_explained_and_can_be_given(
    exported: Path, checkpoint: Path, adopted: Path, text: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def offline(model: str) -> NoReturn:
        raise ModelError("the hub is out of reach")

    argv = ("eval", exported, "--text", text)
    for place in (checkpoint, adopted, adopted.with_name("charter.state0.safetensors")):
        assert tapestry_json(*argv, "--initial-weights", place)["round0"]["loss"] == pytest.approx(
            compute_reference_loss(checkpoint), abs=1e-5
        )
    assert "gives other weights" in tapestry(*argv, "--initial-weights", exported, code=1)
    monkeypatch.setattr(locate, "resolve", offline)
    found = tapestry_json(*argv)
    assert found["round0"] is None
    assert "out of reach): give --initial-weights" in found["warnings"][0]


@pytest.mark.parametrize(("origin", "kept"), [("folder", [3, 2, 0]), (ORIGIN, [3, 2]), ("", [3, 2])])
def test_peers_keep_initial_weights_that_have_no_other_source(origin: str, kept: list[int], tmp_path: Path) -> None:
    charter = make_charter(3)
    store = DiskStore(tmp_path)
    run = Run(msgspec.structs.replace(charter, model=msgspec.structs.replace(charter.model, origin=origin)))
    Checkpoints(run, OWN_IDENTITY.peer_id, store, lambda event: None)
    for number in range(4):
        asyncio.run(store.save_snapshot(number, [np.zeros(1, np.float32)]))
    assert store.snapshots() == kept


def test_the_limit_is_stated_and_shared_between_files(of_bytes: Path, text: Path) -> None:
    (text / "a.txt").write_text("a" * 10_000)
    (text / "c.txt").write_text("c" * 10_000)
    output = tapestry("eval", of_bytes, "--text", text, "--max-tokens", 500)
    assert output.startswith("500 tokens from 3 of 3 files")
    assert "the limit is --max-tokens 500" in output


def test_policy_applies_whether_text_is_a_file_its_folder_or_a_parent(of_bytes: Path, tmp_path: Path) -> None:
    member = MemberData(tmp_path / "data")
    argv = ("eval", of_bytes, "--max-tokens", 500, "--text")
    for folder in (member.folder, tmp_path):
        found = tapestry_json(*argv, folder)
        assert found["files"] == 2
        assert "leaves out 1 of 3" in found["warnings"][0]
    assert "[purpose_mismatch]" in tapestry(*argv, member.folder / "notes.txt", code=1)
    french = member.add(HELD_OUT_FRENCH, "held/fr.txt", "la rivière", uses=["evaluation"], label="sovereign")
    assert "give --jurisdiction DE" in tapestry(*argv, french, code=1)
    assert tapestry_json(*argv, french, "--jurisdiction", "DE")["files"] == 1
    member.isolation = "confined"
    member.write_policy()
    assert "[isolation_too_low]" in tapestry(*argv, french, "--jurisdiction", "DE", code=1)


def test_bad_text_is_named(of_bytes: Path, text: Path) -> None:
    argv = ("eval", of_bytes, "--text", text)
    assert "no field 'body', but text (--field" in tapestry(*argv, "--field", "body", code=1)
    (text / "more.zip").write_bytes(bytes(9000))
    found = tapestry_json(*argv, "--max-tokens", 50)
    assert {each["path"] for each in found["left_out"]} == {"README.md", "more.zip"}
    assert "most of the data is left out" in found["warnings"][-1]
    assert "at most 128" in tapestry(*argv, "--sequence-length", 129, code=2)
    shutil.rmtree(text)
    assert "does not exist" in tapestry(*argv, code=2)
    text.mkdir()
    assert "holds no text" in tapestry(*argv, code=1)
    (text / "a.txt").touch()
    assert "too short" in tapestry(*argv, code=1)
