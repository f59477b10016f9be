"""`tapestry export` from state folders: the model, its card, its lineage, and failures that leave nothing."""

import asyncio
import json
import resource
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
from swarm.chain.position import ChainPosition
from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.node.lifecycle import cgroup
from swarm.vector.stored import StoredVector
from tests.command_line import tapestry
from tests.simulation import make_charter
from tests.unit.peers.tools.build.inputs import ROUNDS
from tests.unit.peers.tools.build.manifests import make_manifest, make_stage
from tests.unit.peers.tools.export.adopted_run import ORIGIN, tapestry_json
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY


def test_export_is_the_base_in_its_original_dtype(adopted: Path, exported: Path, checkpoint: Path) -> None:
    assert AutoModelForCausalLM.from_pretrained(exported).dtype == torch.bfloat16
    verified = verify_base(adopted, None)
    assert np.array_equal(flatten_parameters(load_model(exported)), torch.tensor(verified.base_N[:]).bfloat16().float())
    for name in ("LICENSE", "chat_template.jinja", "tokenizer.json"):
        assert (exported / name).read_bytes() == (checkpoint / name).read_bytes()
    settings = json.loads((exported / "generation_config.json").read_bytes())
    assert settings == {"do_sample": True, "temperature": 0.9, "eos_token_id": [0]}
    matter: Any = metadata_load(exported / "README.md")
    assert (matter["base_model"], matter["license"]) == ("acme/loom", "apache-2.0")
    assert matter["tapestry"]["state_digest"] == verified.position.state_digest.hex()
    assert len({path.stat().st_mode for path in exported.iterdir()}) == 1


def test_exporting_an_earlier_round_leaves_the_state_folder_unchanged(adopted: Path, tmp_path: Path) -> None:
    before = {path: path.stat().st_mtime_ns for path in (adopted, *adopted.rglob("*"))}
    assert tapestry_json("export", adopted, "--out", tmp_path / "m", "--round", 1, "--dtype", "float32")["round"] == 1
    assert np.array_equal(flatten_parameters(load_model(tmp_path / "m")), verify_base(adopted, 1).base_N[:])
    assert before == {path: path.stat().st_mtime_ns for path in (adopted, *adopted.rglob("*"))}


def test_large_state_is_replayed_on_disk_and_never_in_tmpfs(
    adopted: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wanted_N = verify_base(adopted, 1).base_N[:]
    memory = tmp_path / "tmp"
    disk = tmp_path / "var"
    memory.mkdir()
    disk.mkdir()
    mounts = [SimpleNamespace(mountpoint="/", fstype="ext4"), SimpleNamespace(mountpoint=str(memory), fstype="tmpfs")]
    monkeypatch.setattr(psutil, "disk_partitions", lambda all: mounts)
    monkeypatch.setattr(tempfile, "tempdir", str(memory))
    monkeypatch.setattr(temporary, "_FOR_LARGE_FILES", disk)
    monkeypatch.setattr(replay, "_IN_MEMORY_BYTES", 0)
    with temporary.temporary_folder("fetch-") as scratch:
        assert Path(scratch).parent == disk
    base_N = verify_base(adopted, 1).base_N
    assert isinstance(base_N, StoredVector)
    assert base_N.version.store.slots.is_on_disk
    assert np.array_equal(base_N[:], wanted_N)
    assert not any(disk.iterdir())

    full = shutil.disk_usage(disk)._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: full)
    assert np.array_equal(verify_base(adopted, 1).base_N[:], wanted_N), "in memory, then"
    monkeypatch.setattr(cgroup.Memory, "free_bytes", lambda self: 0)
    with pytest.raises(StateError, match="set TMPDIR"):
        verify_base(adopted, 1)


def test_byte_tokens_get_a_tokenizer(of_bytes: Path, tmp_path: Path) -> None:
    tapestry("export", of_bytes, "--out", tmp_path / "m")
    tokenizer: Any = AutoTokenizer.from_pretrained(tmp_path / "m")
    assert tokenizer.encode("über") == list("über".encode())


def test_a_gguf_comes_with_card_and_licence(adopted: Path, tmp_path: Path) -> None:
    names = tapestry_json("export", adopted, "--out", tmp_path / "m", "--format", "gguf")["files"]
    assert names == ["LICENSE", "ORIGINAL_README.md", "README.md", f"simulation-round-{ROUNDS}.gguf"]
    assert "llama.cpp reads" in tapestry("sample", tmp_path / "m", "a", code=2)


def test_export_follows_a_peer_that_commits_a_round_meanwhile(
    of_bytes: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = Path(shutil.copytree(of_bytes, tmp_path / "state"))
    newest = state / "records" / f"{ROUNDS:09d}"
    aside = newest.rename(tmp_path / "record")

    def overtaken(*_: object) -> None:
        aside.rename(newest)
        monkeypatch.undo()

    monkeypatch.setattr(base, "restore", overtaken)
    assert verify_base(state, None).position.round == ROUNDS


@pytest.mark.parametrize(
    ("source", "more", "code", "cause"),
    [
        ("nowhere", (), 2, "neither a peer's state folder nor an invite"),
        ("x" * 300, (), 2, "the invite is cut"),
        ("", ("--round", 9), 1, f"end at round {ROUNDS}"),
        ("", ("--format", "onnx"), 2, "--format"),
        ("", ("--dtype", "int8"), 2, "--dtype"),
    ],
)
def test_bad_input_leaves_nothing(
    source: str, more: tuple[object, ...], code: int, cause: str, adopted: Path, tmp_path: Path
) -> None:
    assert cause in tapestry("export", source or adopted, "--out", tmp_path / "m", *more, code=code)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("room_bytes", [100, 20_000])
def test_a_disk_that_fills_leaves_nothing(room_bytes: int, adopted: Path, exported: Path, tmp_path: Path) -> None:
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (room_bytes, before[1]))
    try:
        output = tapestry("export", adopted, "--out", tmp_path / "m", code=1)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert output.endswith("make room, or give an --out on another disk\n")
    assert not list(tmp_path.iterdir())


def test_a_signal_leaves_nothing(adopted: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.tools.export.write.sync_folder", lambda folder: signal.raise_signal(signal.SIGTERM))
    assert "was not written" in tapestry("export", adopted, "--out", tmp_path / "m", code=1)
    assert not list(tmp_path.iterdir())


def test_a_signal_ends_a_download_whose_transport_swallows_exceptions() -> None:
    async def download() -> None:
        with suppress(KeyboardInterrupt):
            signal.raise_signal(signal.SIGTERM)
        await asyncio.sleep(5)

    with pytest.raises(KeyboardInterrupt), interrupt_on_signals():
        run_until_signal(download())


def test_untrusted_charter_text_is_escaped_in_the_model_card(tmp_path: Path) -> None:
    text = 'x"`\n---\ngated: true\n<script>\x1b[2J'
    charter = make_charter(3)
    model = msgspec.structs.replace(charter.model, origin=text, licence=text)
    run = Run(msgspec.structs.replace(charter, model=model, run=msgspec.structs.replace(charter.run, name=text)))
    card = model_card(run, ChainPosition.genesis(run), "float32")
    (tmp_path / "README.md").write_text(card)
    assert set(metadata_load(tmp_path / "README.md") or ()) == {"license", "tags", "tapestry"}
    assert "script" not in "".join(card.split("`")[::2])
    assert "\x1b" not in card


def test_the_lineage_of_an_export_verifies_and_names_the_origin(adopted: Path, tmp_path: Path) -> None:
    model = tmp_path / "m"
    key = tmp_path / "key"
    OWN_IDENTITY.save(key)
    tapestry("export", adopted, "--out", model, "--round", 1)
    sign = ("lineage", "sign", model, "--identity", key)
    assert "give --state" in tapestry(*sign, code=2)
    tapestry(*sign, "--state", adopted)
    verdict = tapestry_json("lineage", "verify", model, "--state", adopted)
    assert verdict["coverage"]["weights"]
    assert (verdict["round"], verdict["origin"]) == (1, ORIGIN)
    assert f"{ORIGIN}, licence apache-2.0" in tapestry("lineage", "show", model)
    tapestry("lineage", "export", model, "--format", "eu-summary", "--out", tmp_path / "eu.md")
    assert ORIGIN in (tmp_path / "eu.md").read_text()
    weights = model / "model.safetensors"
    save_file({name: 2 * tensor for name, tensor in load_file(weights).items()}, weights)
    assert "is not the base of round 1" in tapestry(*sign, "--state", adopted, code=1)


def test_the_card_of_a_build_names_the_origin(adopted: Path, tmp_path: Path) -> None:
    built = msgspec.structs.replace(
        make_manifest(make_stage()), base=write_build_base(verify_base(adopted, None), tmp_path)
    )
    assert f"`{ORIGIN}`, whose licence is `apache-2.0`" in build_card(built, "acme-1")
