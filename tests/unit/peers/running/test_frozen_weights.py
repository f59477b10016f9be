"""How peers and commands obtain an adapter run's frozen weights: from this machine, the hub or other peers."""

import errno
import fcntl
import os
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from huggingface_hub import constants

from peers.models import hub_source, resolver
from peers.models.lora.frozen_search import FrozenSearch
from peers.models.lora.frozen_sources import estimate_local_bytes, frozen_of, link_frozen, provide
from swarm.corpora import frozen, mailbox, model_files
from swarm.corpora.contents import PIECE_BYTES
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ModelError, NetworkError, StateError
from swarm.node.lifecycle.data_cap import DataCap
from tests.long import LONG
from tests.unit.corpora.frozen_weights import (
    LARGE_FILE,
    LARGE_FILE_BYTES,
    SMALL_FILE,
    flip_first_bit,
    make_state_without_weights,
    make_weights,
    read_weight_files,
)
from tests.unit.peers.models.stand_in_hub import COMMIT, REPO, StandInHub, stand_in_hub


class Machine:
    def __init__(self, place: Path, hub: StandInHub) -> None:
        self.hub = hub
        self.state = place / "state"
        self.weights = make_weights(place / "weights")
        self.snapshot = place / "hub" / f"models--{REPO.replace('/', '--')}" / "snapshots" / COMMIT
        self.model, self.folder = make_state_without_weights(self.state, self.weights)
        self.turn = self.state / frozen.SEARCHED_NAME
        self.searches: list[FrozenSearch] = []
        hub.files = read_weight_files(self.weights)
        mailbox.offer_model_files(self.state / "trainer", are_whole=True)

    def start(self, adopted: Path | None = None, *, trains: bool = True) -> str:
        """Searches until it is the node's turn. Returns the warnings."""
        self.end()
        self.turn.unlink(missing_ok=True)
        self.searches.append(FrozenSearch(self.state, self.model, adopted, needs_frozen=trains, cap_bytes=10**12))
        return self.until(self.turn.exists if trains else lambda: self.is_whole)

    def until(self, is_done: Callable[[], bool]) -> str:
        notes = []
        until_s = time.monotonic() + 60
        while not is_done():
            assert time.monotonic() < until_s
            notes += self.searches[-1].take_notes()
            time.sleep(0.005)
        return "\n".join(note.text for note in (*notes, *self.searches[-1].take_notes()) if note.is_warning)

    def end(self) -> None:
        for search in self.searches:
            search.end()

    def fill_cache(self) -> None:
        self.snapshot.mkdir(parents=True)
        for blob in shutil.copytree(self.weights, self.snapshot.parents[1] / "blobs").iterdir():
            (self.snapshot / blob.name).symlink_to(Path("..", "..", "blobs", blob.name))

    @property
    def is_whole(self) -> bool:
        return not self.folder.lacking() and read_weight_files(self.folder.path) == read_weight_files(self.weights)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(fcntl, "ioctl", _refuse)  # some file systems have reflinks
    with stand_in_hub(tmp_path / "hub") as hub:
        yield (made := Machine(tmp_path, hub))
        made.end()


def _refuse(*_: object) -> None:
    raise OSError(errno.EXDEV, "Invalid cross-device link")


@pytest.mark.parametrize("trains", [True, False])
def test_an_adopted_folder_is_linked(machine: Machine, trains: bool) -> None:
    assert not machine.start(machine.weights, trains=trains)
    assert (machine.folder.path / LARGE_FILE).samefile(machine.weights / LARGE_FILE)
    assert machine.is_whole
    assert not machine.hub.requests


def test_a_folder_on_another_disk_is_copied(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "link", _refuse)
    assert not machine.start(machine.weights)
    assert machine.is_whole


@pytest.mark.parametrize(
    ("change", "said"),
    [
        (flip_first_bit, "has other content"),
        (Path.unlink, "is missing"),
        (lambda path: path.write_bytes(b"x"), "has 1 bytes"),
    ],
)
def test_other_adopted_weights_are_refused(machine: Machine, change: Callable[[Path], object], said: str) -> None:
    change(machine.weights / SMALL_FILE)
    with pytest.raises(
        ModelError, match=f"{machine.weights / SMALL_FILE} {said}.*{REPO}@{COMMIT}, or leave --adopt out"
    ):
        machine.start(machine.weights)


def test_a_changed_file_is_replaced_and_the_cache_is_never_written(machine: Machine) -> None:
    machine.fill_cache()
    assert frozen_of(machine.state, machine.model) == machine.snapshot
    assert not machine.start()
    assert not machine.hub.requests
    assert (machine.folder.path / LARGE_FILE).samefile(machine.snapshot / LARGE_FILE)
    flip_first_bit(machine.snapshot / LARGE_FILE)
    cached = read_weight_files(machine.snapshot)
    with pytest.raises(ModelError, match=f"{machine.folder.path / LARGE_FILE} has other content.*Delete that file"):
        frozen_of(machine.state, machine.model)
    (machine.folder.path / "model.safetensors").touch()
    own, of_cache = machine.start().splitlines()
    assert str(machine.folder.path / LARGE_FILE) in own
    assert f"{machine.snapshot / LARGE_FILE} has other content" in of_cache
    assert machine.is_whole
    assert machine.hub.downloaded == [LARGE_FILE]
    assert read_weight_files(machine.snapshot) == cached


def test_an_index_cannot_name_other_files(machine: Machine, tmp_path: Path) -> None:
    (machine.weights / SMALL_FILE).unlink()
    model, folder = make_state_without_weights(tmp_path / "other", machine.weights)
    resolver.from_folder(machine.weights, id, folder)
    with pytest.raises(ModelError, match=f"{SMALL_FILE} would be loaded"):
        frozen_of(tmp_path / "other", model)


@pytest.mark.parametrize(("is_right", "fault"), [(True, ""), (False, ""), (True, "whole")])
def test_hub_download_resumes_an_unfinished_file(machine: Machine, is_right: bool, fault: str) -> None:
    begun = machine.hub.files[LARGE_FILE][: 3 * PIECE_BYTES]
    (machine.folder.path / f"{LARGE_FILE}.part").write_bytes(begun if is_right else begun[::-1])
    machine.hub.fault = fault
    assert not machine.start()
    assert machine.is_whole
    assert fault or (machine.hub.sent_bytes < LARGE_FILE_BYTES - 2 * PIECE_BYTES) == is_right


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        ("gated", "accept its terms there, then log in"),
        ("busy", "it answers 503"),
        ("portal", "config.json is larger than the charter's"),
        ("cut", f"{LARGE_FILE} broke off"),
        ("damaged", f"{LARGE_FILE} has other content than the charter's"),
    ],
)
def test_peers_are_asked_when_the_hub_fails(machine: Machine, fault: str, said: str) -> None:
    machine.hub.fault = fault
    warning = machine.start()
    assert said in warning
    assert warning.endswith("this peer asks other peers")
    assert not (machine.folder.path / LARGE_FILE).exists()


def test_the_hub_cannot_send_more_than_the_charter_names(machine: Machine) -> None:
    machine.hub.files[LARGE_FILE] *= 2
    assert f"its {LARGE_FILE} is larger than the charter's" in machine.start()
    assert (machine.folder.path / f"{LARGE_FILE}.part").stat().st_size <= LARGE_FILE_BYTES
    asked = machine.hub.requests
    machine.turn.unlink()
    machine.until(machine.turn.exists)
    assert machine.hub.requests == asked


def test_only_the_bytes_that_the_hub_sends_count_against_a_data_cap(machine: Machine) -> None:
    machine.fill_cache()
    (machine.snapshot / LARGE_FILE).unlink()
    assert not machine.start()
    assert machine.is_whole
    assert DataCap(machine.state, 1).used_bytes() == round(1.1 * LARGE_FILE_BYTES)


def test_unresponsive_hub_is_abandoned(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub_source, "REQUEST_TIMEOUT_S", 0.05)
    machine.hub.shutdown()  # its port still takes connections
    assert "it cannot be reached: check the network, or HTTPS_PROXY" in machine.start()


def test_slow_hub_is_abandoned_and_retried_if_peers_have_nothing(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hub_source, "SHORT_WINDOW_S", 1e-9)
    monkeypatch.setattr(hub_source, "MIN_BPS", 1e15)
    assert "it sends less than" in machine.start()
    assert not machine.is_whole
    machine.turn.unlink()
    assert not machine.until(machine.turn.exists)
    assert machine.is_whole


def test_hf_hub_offline_keeps_the_peer_from_the_hub(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert not machine.start()
    assert not machine.hub.requests
    assert not machine.is_whole


@pytest.mark.parametrize("fault", ["", "gated"])
def test_a_command_downloads_once(machine: Machine, tmp_path: Path, fault: str) -> None:
    asked: list[CorpusFolder] = []

    def from_peers(folder: CorpusFolder, tell: Callable[[int], None]) -> None:
        asked.append(folder)
        resolver.from_folder(machine.weights, tell, folder)

    machine.hub.fault = fault
    for _ in range(2):
        provide(machine.state, machine.model, (), from_peers, id)
    assert frozen_of(machine.state, machine.model).is_relative_to(tmp_path / "cache")
    assert (len(asked), machine.hub.requests) == ((1, 1) if fault else (0, 4))


def test_a_command_names_why_each_source_failed(machine: Machine) -> None:
    def from_peers(*_: object) -> None:
        raise NetworkError("no peer gave it")

    machine.hub.fault = "gated"
    with pytest.raises(NetworkError, match=r"it is gated.*; no peer gave it$"):
        provide(machine.state, machine.model, (), from_peers, id)


@LONG
def test_a_command_waits_out_the_hubs_rate_limit_after_asking_peers(machine: Machine) -> None:
    asked_after: list[int] = []
    machine.hub.rate_limited_requests = 8
    with pytest.raises(NetworkError, match=r"limits this address's requests[^;]*$"):
        provide(machine.state, machine.model, (), lambda *_: asked_after.append(machine.hub.requests), id)
    machine.hub.rate_limited_requests = machine.hub.requests + 2
    provide(machine.state, machine.model, (), lambda *_: None, id)
    assert asked_after == [1]
    assert frozen_of(machine.state, machine.model)


def test_estimates_leave_out_what_the_machine_has(machine: Machine) -> None:
    assert estimate_local_bytes(machine.state, None, machine.model) == (0, 0)
    machine.fill_cache()
    assert estimate_local_bytes(machine.state, None, machine.model) == (machine.model.adapter.frozen_bytes,) * 2


def test_model_folder_linked_in_place_of_the_peers_own_is_not_modified(machine: Machine) -> None:
    (machine.weights / "tokenizer.json").write_text("{}")
    machine.fill_cache()
    shutil.rmtree(machine.folder.path)
    machine.folder.path.symlink_to(machine.snapshot)
    with pytest.raises(StateError, match=r"holds tokenizer.json.*--adopt"):
        machine.start()
    assert read_weight_files(machine.snapshot) == read_weight_files(machine.weights)


def test_bootstrap_node_replaces_an_earlier_folder_with_the_given_one(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start(adopted: Path | None) -> bool:
        return link_frozen(tmp_path / "charter.toml", machine.model, adopted, machine.state, id)

    monkeypatch.setattr(model_files, "open_verified", lambda *_: True)
    earlier = shutil.copytree(machine.weights, tmp_path / "earlier")
    assert start(earlier)
    flip_first_bit(earlier / LARGE_FILE)
    assert start(machine.weights)
    assert machine.is_whole
    with pytest.raises(ModelError, match=f"{earlier / LARGE_FILE} has other content"):
        start(earlier)
    assert start(None)
    assert machine.is_whole
