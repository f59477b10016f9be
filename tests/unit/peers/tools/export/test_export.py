"""Tests `tapestry export` from a state folder: the model, its card, its lineage, and failures that leave nothing.

`adopted_state` is a peer's folder after two rounds of a run that began from the pretrained `checkpoint`, and
`exported_model` is its export. `verify_base` recomputes the weights of a round from such a folder. A *lineage* is a
signed statement of where a model came from.
"""

import asyncio
import json
import shutil
import signal
import tempfile
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np
import psutil
import pytest
import torch
from huggingface_hub.repocard import metadata_load
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from peers.cli.long_work import interrupt_on_signals
from peers.machine import scratch as temporary
from peers.models.card import model_card
from peers.models.weights import flatten_parameters, load_model
from peers.running.visiting import run_until_signal
from peers.tools.build.begin import write_build_base
from peers.tools.build.card import model_card as build_card
from peers.tools.lineage import base, replay
from peers.tools.lineage.base import verify_base
from peers.tools.lineage.exact_weights import compare_with_digest
from swarm.chain.position import ChainPosition
from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.node.lifecycle import cgroup
from swarm.vector.stored import StoredVector
from tests.command_line import tapestry
from tests.legacy_charters import legacy_charter
from tests.unit.peers.tools.build.inputs import ROUNDS
from tests.unit.peers.tools.build.manifests import make_manifest, make_stage
from tests.unit.peers.tools.export.adopted_run import ORIGIN, tapestry_json
from tests.unit.peers.tools.export.full_disk import limit_file_size
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY

WRONG_USAGE = 2
NEWEST_ROUND = None


def test_export_is_the_base_in_its_original_dtype(adopted_state: Path, exported_model: Path) -> None:
    shared_base = verify_base(adopted_state, NEWEST_ROUND)
    rounded_weights = torch.tensor(shared_base.base_N[:]).bfloat16().float()

    assert AutoModelForCausalLM.from_pretrained(exported_model).dtype == torch.bfloat16
    assert np.array_equal(flatten_parameters(load_model(exported_model)), rounded_weights)


def test_export_has_the_files_and_settings_of_the_original_model(exported_model: Path, checkpoint: Path) -> None:
    for name in ("LICENSE", "chat_template.jinja", "tokenizer.json"):
        assert (exported_model / name).read_bytes() == (checkpoint / name).read_bytes()
    settings = json.loads((exported_model / "generation_config.json").read_bytes())
    assert settings == {"do_sample": True, "temperature": 0.9, "eos_token_id": [0]}
    permissions = {path.stat().st_mode for path in exported_model.iterdir()}
    assert len(permissions) == 1, "whoever may read one file may read all"


def test_only_a_float32_export_can_be_compared_with_the_state_digest(
    adopted_state: Path, exported_model: Path, tmp_path: Path
) -> None:
    verified = verify_base(adopted_state, NEWEST_ROUND)
    proof = (verified.run, verified.position.state_digest, verified.leaves[verified.run.grid.chunks :])
    tapestry("export", adopted_state, "--out", tmp_path / "exact", "--dtype", "float32")

    assert compare_with_digest(tmp_path / "exact", *proof)
    assert not compare_with_digest(exported_model, *proof)


def test_card_names_the_original_model_and_the_state(adopted_state: Path, exported_model: Path) -> None:
    state_digest = verify_base(adopted_state, NEWEST_ROUND).position.state_digest

    metadata: Any = metadata_load(exported_model / "README.md")

    assert metadata["base_model"] == "acme/loom"
    assert metadata["license"] == "apache-2.0"
    assert metadata["tapestry"]["state_digest"] == state_digest.hex()


def read_modification_times(folder: Path) -> dict[Path, int]:
    return {path: path.stat().st_mtime_ns for path in (folder, *folder.rglob("*"))}


def test_exporting_an_earlier_round_leaves_the_state_folder_unchanged(adopted_state: Path, tmp_path: Path) -> None:
    out = tmp_path / "model"
    times_before = read_modification_times(adopted_state)

    report = tapestry_json("export", adopted_state, "--out", out, "--round", 1, "--dtype", "float32")

    assert report["round"] == 1
    assert np.array_equal(flatten_parameters(load_model(out)), verify_base(adopted_state, round_number=1).base_N[:])
    assert read_modification_times(adopted_state) == times_before


def test_large_state_is_replayed_on_disk_and_never_in_tmpfs(
    adopted_state: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected_N = verify_base(adopted_state, round_number=1).base_N[:]

    # Imitate a machine whose /tmp is in memory and whose /var/tmp is on disk, and let every model count as large.
    in_memory = tmp_path / "tmp"
    on_disk = tmp_path / "var"
    in_memory.mkdir()
    on_disk.mkdir()
    mounts = [
        SimpleNamespace(mountpoint="/", fstype="ext4"),
        SimpleNamespace(mountpoint=str(in_memory), fstype="tmpfs"),
    ]
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: mounts)
    monkeypatch.setattr(tempfile, "tempdir", str(in_memory))
    monkeypatch.setattr(temporary, "_FOR_LARGE_FILES", on_disk)
    monkeypatch.setattr(replay, "_IN_MEMORY_BYTES", 0)

    with temporary.temporary_folder("fetch-") as scratch:
        assert Path(scratch).parent == on_disk
    base_N = verify_base(adopted_state, round_number=1).base_N
    assert isinstance(base_N, StoredVector)
    assert base_N.version.store.slots.is_on_disk
    assert np.array_equal(base_N[:], expected_N)
    assert not any(on_disk.iterdir()), "no file is left behind"

    # If the disk is full, memory is used after all.
    full_disk = shutil.disk_usage(on_disk)._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: full_disk)
    assert np.array_equal(verify_base(adopted_state, round_number=1).base_N[:], expected_N)

    # If that is full too, the error names a remedy.
    monkeypatch.setattr(cgroup.Memory, "free_bytes", lambda self: 0)
    with pytest.raises(StateError, match="set TMPDIR"):
        verify_base(adopted_state, round_number=1)


def test_a_model_whose_tokens_are_bytes_gets_a_tokenizer(byte_model_state: Path, tmp_path: Path) -> None:
    tapestry("export", byte_model_state, "--out", tmp_path / "model")

    tokenizer: Any = AutoTokenizer.from_pretrained(tmp_path / "model")
    assert tokenizer.encode("über") == list("über".encode())


def test_a_gguf_comes_with_card_and_licence(adopted_state: Path, tmp_path: Path) -> None:
    report = tapestry_json("export", adopted_state, "--out", tmp_path / "model", "--format", "gguf")

    gguf_name = f"simulation-round-{ROUNDS}.gguf"
    assert report["files"] == ["LICENSE", "Modelfile", "ORIGINAL_README.md", "README.md", gguf_name]
    assert "llama.cpp reads" in tapestry("sample", tmp_path / "model", "a", code=WRONG_USAGE)


def test_export_follows_a_peer_that_commits_a_round_meanwhile(
    byte_model_state: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = Path(shutil.copytree(byte_model_state, tmp_path / "state"))
    newest_record = state / "records" / f"{ROUNDS:09d}"
    hidden_record = newest_record.rename(tmp_path / "record")

    def commit_a_round_and_restore_nothing(*_: object) -> None:
        """Imitate a peer that commits its next round just then, and deletes the files of the older one."""
        hidden_record.rename(newest_record)
        monkeypatch.undo()

    monkeypatch.setattr(base, "restore", commit_a_round_and_restore_nothing)

    assert verify_base(state, NEWEST_ROUND).position.round == ROUNDS


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("nowhere", "neither a peer's state folder nor an invite"),
        pytest.param("x" * 300, "the invite is cut", id="long"),
    ],
)
def test_a_bad_source_leaves_nothing(source: str, cause: str, tmp_path: Path) -> None:
    assert cause in tapestry("export", source, "--out", tmp_path / "model", code=WRONG_USAGE)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("options", "exit_code", "cause"),
    [
        (("--round", 9), 1, f"end at round {ROUNDS}"),
        (("--format", "onnx"), WRONG_USAGE, "--format"),
        (("--dtype", "int8"), WRONG_USAGE, "--dtype"),
    ],
)
def test_a_bad_option_leaves_nothing(
    options: tuple[object, ...], exit_code: int, cause: str, adopted_state: Path, tmp_path: Path
) -> None:
    assert cause in tapestry("export", adopted_state, "--out", tmp_path / "model", *options, code=exit_code)
    assert not list(tmp_path.iterdir())


@pytest.mark.usefixtures("exported_model")  # That export has imported everything, so only the model is written here.
@pytest.mark.parametrize("max_file_bytes", [100, 20_000])
def test_a_disk_that_fills_leaves_nothing(max_file_bytes: int, adopted_state: Path, tmp_path: Path) -> None:
    with limit_file_size(max_file_bytes):
        error = tapestry("export", adopted_state, "--out", tmp_path / "model", code=1)

    assert error.endswith("make room, or give an --out on another disk\n")
    assert not list(tmp_path.iterdir())


def test_a_signal_leaves_nothing(adopted_state: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.tools.export.write.sync_folder", lambda folder: signal.raise_signal(signal.SIGTERM))

    error = tapestry("export", adopted_state, "--out", tmp_path / "model", code=1)

    assert "was not written" in error
    assert not list(tmp_path.iterdir())


def test_a_signal_ends_a_download_whose_transport_swallows_exceptions() -> None:
    async def download() -> None:
        with suppress(KeyboardInterrupt):
            signal.raise_signal(signal.SIGTERM)
        await asyncio.sleep(5)

    with pytest.raises(KeyboardInterrupt), interrupt_on_signals():
        run_until_signal(download())


def test_untrusted_charter_text_is_escaped_in_the_model_card(tmp_path: Path) -> None:
    # This text tries to end a code span, add metadata, insert HTML and clear the terminal.
    hostile_text = 'x"`\n---\ngated: true\n<script>\x1b[2J'
    charter = legacy_charter(3)
    model = msgspec.structs.replace(charter.model, origin=hostile_text, licence=hostile_text)
    run_table = msgspec.structs.replace(charter.run, name=hostile_text)
    run = Run(msgspec.structs.replace(charter, model=model, run=run_table))

    card = model_card(run, ChainPosition.genesis(run), "float32")

    (tmp_path / "README.md").write_text(card)
    metadata: Any = metadata_load(tmp_path / "README.md")
    assert set(metadata) == {"license", "tags", "tapestry"}
    text_outside_code_spans = "".join(card.split("`")[::2])
    assert "script" not in text_outside_code_spans
    assert "\x1b" not in card


def test_the_lineage_of_an_export_verifies_and_names_the_origin(adopted_state: Path, tmp_path: Path) -> None:
    model = tmp_path / "model"
    tapestry("export", adopted_state, "--out", model, "--round", 1)
    key = tmp_path / "key"
    OWN_IDENTITY.save(key)
    sign = ("lineage", "sign", model, "--identity", key)

    # Signing needs the records in the state folder.
    assert "give --state" in tapestry(*sign, code=WRONG_USAGE)
    tapestry(*sign, "--state", adopted_state)

    verdict = tapestry_json("lineage", "verify", model, "--state", adopted_state)
    assert verdict["coverage"]["weights"]
    assert verdict["round"] == 1
    assert verdict["origin"] == ORIGIN
    assert f"{ORIGIN}, licence apache-2.0" in tapestry("lineage", "show", model)
    tapestry("lineage", "export", model, "--format", "eu-summary", "--out", tmp_path / "eu.md")
    assert ORIGIN in (tmp_path / "eu.md").read_text()

    # Changed weights cannot be signed.
    weights_file = model / "model.safetensors"
    save_file({name: 2 * tensor for name, tensor in load_file(weights_file).items()}, weights_file)
    assert "is not the base of round 1" in tapestry(*sign, "--state", adopted_state, code=1)


def test_the_card_of_a_members_fine_tuned_model_names_the_origin(adopted_state: Path, tmp_path: Path) -> None:
    recorded_base = write_build_base(verify_base(adopted_state, NEWEST_ROUND), tmp_path)

    card = build_card(make_manifest(make_stage(), base=recorded_base), "acme-1")

    assert f"`{ORIGIN}`, whose licence is `apache-2.0`" in card
