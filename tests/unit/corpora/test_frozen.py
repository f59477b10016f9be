"""Frozen weights are downloaded from several source peers, in bounded memory, and checked against the charter."""

import asyncio
import os
import shutil
import tracemalloc
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.corpora import frozen, giving, mailbox
from swarm.corpora.contents import PIECE_BYTES
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ModelError, StateError
from swarm.identity.peer_id import PeerId
from swarm.node.engine import Engine
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.model_downloads import Downloads
from tests.unit.corpora.corpus_swarm import CorpusSwarm
from tests.unit.corpora.frozen_weights import (
    LARGE_FILE,
    SMALL_FILE,
    flip_first_bit,
    make_state_without_weights,
    make_weights,
    read_weight_files,
)


class Download:
    """A node that needs the frozen weights, whose supervisor has found no local copy."""

    def __init__(self, place: Path, first_bytes: int = 4 * PIECE_BYTES) -> None:
        self.weights = make_weights(place / "weights", first_bytes)
        self.state = place / "state"
        self.model, self.folder = make_state_without_weights(self.state, self.weights)
        self.town = CorpusSwarm(self.folder)
        self.notes: list[events.Note] = []

    def copy(self, name: str) -> CorpusFolder:
        path = shutil.copytree(self.weights, self.weights.with_name(name))
        return CorpusFolder(path, self.folder.encoded, self.folder.contents)

    async def run(self, source_peers: list[PeerId]) -> None:
        async def leave_turns() -> None:
            while True:
                (self.state / frozen.SEARCHED_NAME).touch()
                await asyncio.sleep(1)

        run = SimpleNamespace(charter=SimpleNamespace(model=self.model))
        engine = SimpleNamespace(
            run_info=run, corpus_server=SimpleNamespace(offer=id), caller=self.town.caller(), announced=dict
        )
        config = NodeConfig(join=(), state=str(self.state), needs_frozen=True)
        supervisor = asyncio.create_task(leave_turns())
        await Downloads(config, cast(Engine, engine), source_peers, self.notes.append).frozen_weights()
        supervisor.cancel()
        assert read_weight_files(self.folder.path) == read_weight_files(self.weights)
        assert mailbox.has_frozen(self.state / "trainer")

    @property
    def warnings(self) -> list[str]:
        return [note.text for note in self.notes if note.is_warning]


def test_several_sources_together_complete_a_partial_download(tmp_path: Path) -> None:
    download = Download(tmp_path)
    one = download.copy("one")
    two = download.copy("two")
    (one.path / LARGE_FILE).unlink()
    (two.path / SMALL_FILE).unlink()
    begun = (download.weights / LARGE_FILE).read_bytes()[: 3 * PIECE_BYTES]
    (download.folder.path / f"{LARGE_FILE}.part").write_bytes(bytes(PIECE_BYTES) + begun[PIECE_BYTES:])
    read: list[tuple[int, int]] = []
    two.read = lambda number, index: (read.append((number, index)), CorpusFolder.read(two, number, index))[1]

    async def scenario() -> None:
        await download.run([await download.town.add(1, one), await download.town.add(2, two)])

    run_virtual(scenario())
    assert sorted(index for number, index in read if two.files[number].name == LARGE_FILE) == [0, 3]
    assert "come from other peers" in download.notes[0].text
    assert not download.warnings


def test_lying_source_is_reported_and_the_peer_waits_for_another(tmp_path: Path) -> None:
    download = Download(tmp_path, 100)
    lying = download.copy("lying")
    changed = download.copy("changed")
    lying.read = lambda number, index: b"other"
    flip_first_bit(changed.path / LARGE_FILE)

    async def scenario() -> PeerId:
        source_peers = [await download.town.add(1, lying), await download.town.add(2, changed)]
        running = asyncio.create_task(download.run(source_peers))
        await asyncio.sleep(80)
        assert not mailbox.has_frozen(download.state / "trainer")
        source_peers.append(await download.town.add(3, download.copy("honest")))
        await running
        return source_peers[0]

    liar = run_virtual(scenario())
    lie, wait = download.warnings
    assert f"{liar} gives other frozen weights than the charter's (dropped as a source of config.json" in lie
    assert f"nobody gives {LARGE_FILE}" in wait
    assert "--adopt FOLDER" in wait
    assert f"{changed.path / LARGE_FILE} was changed" in download.town.log_lines[0]


def test_source_that_hashes_a_large_file_for_minutes_reads_it_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    download = Download(tmp_path, 100)
    read = giving.CorpusServer._hash_file
    checked = list[int]()

    async def slowly(self: giving.CorpusServer, folder: CorpusFolder, number: int) -> bytes | None:
        checked.append(number)
        await asyncio.sleep(200)
        return await read(self, folder, number)

    async def scenario() -> None:
        await download.run([await download.town.add(1, download.copy("slow"))])

    monkeypatch.setattr(giving.CorpusServer, "_hash_file", slowly)
    run_virtual(scenario())
    assert checked == [0, 1, 2, 3]
    assert not download.warnings


def test_a_resumed_file_is_not_read_into_memory(tmp_path: Path) -> None:
    download = Download(tmp_path, 32 * PIECE_BYTES)
    shutil.copyfile(download.weights / LARGE_FILE, download.folder.path / f"{LARGE_FILE}.part")

    async def scenario() -> int:
        source_peers = [await download.town.add(1, download.copy("source_peer"))]
        tracemalloc.start()
        assert await frozen.fetch(
            download.town.caller(), source_peers, download.folder, set(), download.town.report, id
        )
        return tracemalloc.get_traced_memory()[1]

    try:
        assert run_virtual(scenario()) < 8 * PIECE_BYTES
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("name", ["modeling.py", "pytorch_model.bin", "adapter_config.json"])
def test_only_config_safetensors_and_index_travel(tmp_path: Path, name: str) -> None:
    (make_weights(tmp_path / "weights", 1) / name).touch()
    model, _ = make_state_without_weights(tmp_path / "state", tmp_path / "weights")
    with pytest.raises(ModelError, match=f"{name} is no config, safetensors file or index"):
        frozen.folder_in(tmp_path / "state", model.adapter)


def test_weights_larger_than_the_charter_states_are_refused(tmp_path: Path) -> None:
    model, _ = make_state_without_weights(tmp_path / "state", make_weights(tmp_path / "weights", 1))
    with pytest.raises(ModelError, match="and the charter says 5"):
        frozen.folder_in(tmp_path / "state", replace(model.adapter, frozen_bytes=5))


def test_lack_of_disk_space_is_reported_before_any_download(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    download = Download(tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=10**9, free=PIECE_BYTES))
    with pytest.raises(StateError, match=r"the frozen weights need .* make room there"):
        run_virtual(download.run([]))


def test_source_rehashes_a_file_once_after_each_change(tmp_path: Path) -> None:
    download = Download(tmp_path, 100)
    bad_sources = set[PeerId]()
    given = download.copy("source_peer")

    def change(at_s: int) -> None:
        flip_first_bit(given.path / LARGE_FILE)
        os.utime(given.path / LARGE_FILE, (at_s, at_s))  # virtual time passes within one tick of the disk's clock

    async def scenario() -> None:
        source_peers = [await download.town.add(1, given)]
        fetch = partial(
            frozen.fetch, download.town.caller(), source_peers, download.folder, bad_sources, download.town.report, id
        )
        assert await fetch()
        (download.folder.path / LARGE_FILE).unlink()
        change(1)
        assert not await fetch()
        assert not await fetch()
        assert not bad_sources
        assert len(download.town.log_lines) == 1
        change(2)
        assert await fetch()

    run_virtual(scenario())
