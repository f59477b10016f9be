"""An adapter run's frozen weights are downloaded from other peers, in bounded memory, and checked against the charter.

Peers that serve them are *sources*. Files travel in pieces of 1 MiB, and an incomplete file's name ends in `.part`.
"""

import asyncio
import os
import shutil
import tracemalloc
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import Mock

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
from tests.unit.corpora.corpus_swarm import CorpusSwarm, in_virtual_time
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

    def __init__(self, tmp_path: Path, large_file_bytes: int = 4 * PIECE_BYTES) -> None:
        self.original = make_weights(tmp_path / "weights", large_file_bytes)
        self.state = tmp_path / "state"
        self.model, self.folder = make_state_without_weights(self.state, self.original)
        self.swarm = CorpusSwarm(self.folder)
        self.notes: list[events.Note] = []
        self.bad_sources: set[PeerId] = set()

    def copy_weights(self, name: str) -> CorpusFolder:
        """Return a copy of the original weights, for a source to serve."""
        path = shutil.copytree(self.original, self.original.with_name(name))
        return CorpusFolder(path, self.folder.encoded, self.folder.contents)

    async def fetch_once(self, sources: list[PeerId]) -> bool:
        """Ask these sources for the missing files, and return whether the weights are then complete."""
        return await frozen.fetch(
            self.swarm.caller(), sources, self.folder, self.bad_sources, self.swarm.report, Mock()
        )

    async def complete(self, sources: list[PeerId]) -> None:
        """Download as a node does, with retries, and check that the trainer is then offered the right weights."""

        async def keep_reporting_no_local_copy() -> None:
            while True:
                (self.state / frozen.SEARCHED_NAME).touch()
                await asyncio.sleep(1)

        run_info = SimpleNamespace(charter=SimpleNamespace(model=self.model))
        engine = SimpleNamespace(run_info=run_info, corpus_server=Mock(), caller=self.swarm.caller(), announced=dict)
        config = NodeConfig(join=(), state=str(self.state), needs_frozen=True)
        supervisor = asyncio.create_task(keep_reporting_no_local_copy())
        await Downloads(config, cast(Engine, engine), sources, self.notes.append).frozen_weights()
        supervisor.cancel()

        assert read_weight_files(self.folder.path) == read_weight_files(self.original)
        assert mailbox.has_frozen(self.state / "trainer")

    @property
    def warnings(self) -> list[str]:
        return [note.text for note in self.notes if note.is_warning]


@in_virtual_time
async def test_several_sources_together_complete_a_partial_download(tmp_path: Path) -> None:
    download = Download(tmp_path)
    lacks_large = download.copy_weights("one")
    (lacks_large.path / LARGE_FILE).unlink()
    lacks_small = download.copy_weights("two")
    (lacks_small.path / SMALL_FILE).unlink()
    lacks_small.read = Mock(wraps=lacks_small.read)
    # An earlier download has left a wrong piece 0, the right pieces 1 and 2, and no piece 3.
    right_pieces = (download.original / LARGE_FILE).read_bytes()[PIECE_BYTES : 3 * PIECE_BYTES]
    (download.folder.path / f"{LARGE_FILE}.part").write_bytes(bytes(PIECE_BYTES) + right_pieces)

    await download.complete(
        [await download.swarm.add_source(1, lacks_large), await download.swarm.add_source(2, lacks_small)]
    )

    reads = [call.args for call in lacks_small.read.call_args_list]
    assert sorted(piece for file, piece in reads if lacks_small.files[file].name == LARGE_FILE) == [0, 3]
    assert "come from other peers" in download.notes[0].text
    assert not download.warnings


@in_virtual_time
async def test_lying_source_is_reported_and_the_peer_waits_for_another(tmp_path: Path) -> None:
    download = Download(tmp_path, large_file_bytes=100)
    lying = download.copy_weights("lying")
    lying.read = lambda number, index: b"other"
    damaged = download.copy_weights("damaged")
    flip_first_bit(damaged.path / LARGE_FILE)
    liar = await download.swarm.add_source(1, lying)
    sources = [liar, await download.swarm.add_source(2, damaged)]

    downloading = asyncio.create_task(download.complete(sources))
    await asyncio.sleep(80)
    assert not mailbox.has_frozen(download.state / "trainer")
    sources.append(await download.swarm.add_source(3, download.copy_weights("honest")))
    await downloading

    about_liar, about_waiting = download.warnings
    assert f"{liar} gives other frozen weights than the charter's (dropped as a source of config.json" in about_liar
    assert f"nobody gives {LARGE_FILE}" in about_waiting
    assert "--adopt FOLDER" in about_waiting
    assert f"{damaged.path / LARGE_FILE} was changed" in download.swarm.log_lines[0]


@in_virtual_time
async def test_source_that_hashes_a_large_file_for_minutes_reads_it_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    download = Download(tmp_path, large_file_bytes=100)
    hash_file = giving.CorpusServer._hash_file
    hashed_files: list[int] = []

    async def hash_slowly(self: giving.CorpusServer, folder: CorpusFolder, number: int) -> bytes | None:
        hashed_files.append(number)
        await asyncio.sleep(200)
        return await hash_file(self, folder, number)

    monkeypatch.setattr(giving.CorpusServer, "_hash_file", hash_slowly)

    await download.complete([await download.swarm.add_source(1, download.copy_weights("slow"))])

    assert hashed_files == [0, 1, 2, 3]
    assert not download.warnings


@in_virtual_time
async def test_a_resumed_file_is_not_read_into_memory(tmp_path: Path) -> None:
    download = Download(tmp_path, large_file_bytes=32 * PIECE_BYTES)
    shutil.copyfile(download.original / LARGE_FILE, download.folder.path / f"{LARGE_FILE}.part")
    source = await download.swarm.add_source(1, download.copy_weights("source"))

    tracemalloc.start()
    try:
        assert await download.fetch_once([source])
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < 8 * PIECE_BYTES


@pytest.mark.parametrize("name", ["modeling.py", "pytorch_model.bin", "adapter_config.json"])
def test_only_config_safetensors_and_index_travel(tmp_path: Path, name: str) -> None:
    weights = make_weights(tmp_path / "weights", first_bytes=1)
    (weights / name).touch()
    model, _ = make_state_without_weights(tmp_path / "state", weights)

    with pytest.raises(ModelError, match=f"{name} is no config, safetensors file or index"):
        frozen.folder_in(tmp_path / "state", model.adapter)


def test_weights_larger_than_the_charter_states_are_refused(tmp_path: Path) -> None:
    download = Download(tmp_path, large_file_bytes=1)

    with pytest.raises(ModelError, match="and the charter says 5"):
        frozen.folder_in(download.state, replace(download.model.adapter, frozen_bytes=5))


def test_lack_of_disk_space_is_reported_before_any_download(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    download = Download(tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=10**9, free=PIECE_BYTES))

    with pytest.raises(StateError, match=r"the frozen weights need .* make room there"):
        run_virtual(download.complete(sources=[]))


@in_virtual_time
async def test_source_rehashes_a_file_once_after_each_change(tmp_path: Path) -> None:
    download = Download(tmp_path, large_file_bytes=100)
    served = download.copy_weights("source")
    sources = [await download.swarm.add_source(1, served)]

    def toggle_damage(*, at_s: int) -> None:
        flip_first_bit(served.path / LARGE_FILE)
        os.utime(served.path / LARGE_FILE, (at_s, at_s))  # virtual time passes within one tick of the disk's clock

    assert await download.fetch_once(sources)
    (download.folder.path / LARGE_FILE).unlink()

    # The source notices the damage itself, logs it once, and sends nothing wrong.
    toggle_damage(at_s=1)
    assert not await download.fetch_once(sources)
    assert not await download.fetch_once(sources)
    assert not download.bad_sources
    assert len(download.swarm.log_lines) == 1

    toggle_damage(at_s=2)
    assert await download.fetch_once(sources)
