"""A run that trains only an adapter (LoRA) needs the base model's *frozen* weights on every machine.

The charter lists their files with hashes. A peer first takes them from a folder that the user *adopts* with `--adopt`
or from its Hugging Face cache, and then from the Hugging Face hub, which is a stand-in here. Only then does it let its
node ask other peers. Commands such as `tapestry export` get them with `provide`.
"""

import errno
import fcntl
import os
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import Mock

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


def ignore(*_: object) -> None:
    """A callback for progress that no test looks at."""


class Machine:
    """A peer that lacks the frozen weights, and a hub that has them."""

    def __init__(self, root: Path, hub: StandInHub) -> None:
        self.hub = hub
        self.state = root / "state"
        self.original = make_weights(root / "weights")
        """A folder with the right weights, which the peer does not know of unless it is adopted."""
        self.hub_cache = root / "hub" / f"models--{REPO.replace('/', '--')}" / "snapshots" / COMMIT
        """The model's folder in the Hugging Face cache, which exists only after `fill_hub_cache`."""
        self.model, self._store = make_state_without_weights(self.state, self.original)
        self.own_copy = self._store.path
        """The folder within the state folder in which the peer collects the weights."""
        self._searched_marker = self.state / frozen.SEARCHED_NAME
        """The file by which a search tells the node that it may now ask other peers."""
        self._search: FrozenSearch | None = None
        hub.files = read_weight_files(self.original)
        mailbox.offer_model_files(self.state / "trainer", are_whole=True)

    def search(self, adopted: Path | None = None, *, trains: bool = True) -> list[str]:
        """Search as a starting peer does, until only other peers are left to ask. Return the warnings."""
        self.end_search()
        self._searched_marker.unlink(missing_ok=True)
        self._search = FrozenSearch(self.state, self.model, adopted, needs_frozen=trains, cap_bytes=10**12)
        if trains:
            return self._collect_warnings(until=self._searched_marker.exists)
        return self._collect_warnings(until=self.has_all_weights)

    def continue_after_peers_had_nothing(self) -> list[str]:
        """Hand the search back as the node does, and return the warnings of its next attempt."""
        self._searched_marker.unlink()
        return self._collect_warnings(until=self._searched_marker.exists)

    def end_search(self) -> None:
        if self._search is not None:
            self._search.end()

    def fill_hub_cache(self) -> None:
        """Store the weights as `huggingface_hub` does: as blobs, to which the model's folder links."""
        self.hub_cache.mkdir(parents=True)
        blobs = shutil.copytree(self.original, self.hub_cache.parents[1] / "blobs")
        for blob in blobs.iterdir():
            (self.hub_cache / blob.name).symlink_to(Path("..", "..", "blobs", blob.name))

    def has_all_weights(self) -> bool:
        return not self._store.lacking() and read_weight_files(self.own_copy) == read_weight_files(self.original)

    def _collect_warnings(self, until: Callable[[], bool]) -> list[str]:
        assert self._search is not None
        notes = []
        deadline_s = time.monotonic() + 60
        while not until():
            assert time.monotonic() < deadline_s
            notes += self._search.take_notes()
            time.sleep(0.005)
        notes += self._search.take_notes()
        return [note.text for note in notes if note.is_warning]


def fail_as_across_disks(*_: object) -> None:
    raise OSError(errno.EXDEV, "Invalid cross-device link")


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    # Forbid reflinks, which only some file systems have, so that files are hard-linked everywhere.
    monkeypatch.setattr(fcntl, "ioctl", fail_as_across_disks)
    with stand_in_hub(tmp_path / "hub") as hub:
        machine = Machine(tmp_path, hub)
        yield machine
        machine.end_search()


@pytest.mark.parametrize("trains", [True, False])
def test_an_adopted_folder_is_linked(machine: Machine, trains: bool) -> None:
    warnings = machine.search(adopted=machine.original, trains=trains)

    assert not warnings
    assert machine.has_all_weights()
    assert (machine.own_copy / LARGE_FILE).samefile(machine.original / LARGE_FILE)
    assert machine.hub.requests == 0


def test_a_folder_on_another_disk_is_copied(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "link", fail_as_across_disks)

    warnings = machine.search(adopted=machine.original)

    assert not warnings
    assert machine.has_all_weights()


@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        (flip_first_bit, "has other content"),
        (Path.unlink, "is missing"),
        (lambda path: path.write_bytes(b"x"), "has 1 bytes"),
    ],
)
def test_other_adopted_weights_are_refused(machine: Machine, damage: Callable[[Path], object], cause: str) -> None:
    file = machine.original / SMALL_FILE
    damage(file)

    with pytest.raises(ModelError, match=f"{file} {cause}.*{REPO}@{COMMIT}, or leave --adopt out"):
        machine.search(adopted=machine.original)


def test_weights_in_the_hubs_cache_are_linked_without_a_download(machine: Machine) -> None:
    machine.fill_hub_cache()
    assert frozen_of(machine.state, machine.model) == machine.hub_cache

    warnings = machine.search()

    assert not warnings
    assert machine.hub.requests == 0
    assert (machine.own_copy / LARGE_FILE).samefile(machine.hub_cache / LARGE_FILE)


def test_a_changed_file_is_replaced_and_the_cache_is_never_written(machine: Machine) -> None:
    machine.fill_hub_cache()
    machine.search()
    flip_first_bit(machine.hub_cache / LARGE_FILE)  # this also damages the peer's copy, which is a hard link
    damaged_cache = read_weight_files(machine.hub_cache)
    with pytest.raises(ModelError, match=f"{machine.own_copy / LARGE_FILE} has other content.*Delete that file"):
        frozen_of(machine.state, machine.model)
    (machine.own_copy / "model.safetensors").touch()  # a stray file that the charter does not list

    about_own_copy, about_cache = machine.search()

    assert str(machine.own_copy / LARGE_FILE) in about_own_copy
    assert f"{machine.hub_cache / LARGE_FILE} has other content" in about_cache
    assert machine.has_all_weights()
    assert machine.hub.downloaded == [LARGE_FILE]
    assert read_weight_files(machine.hub_cache) == damaged_cache


def test_the_models_index_cannot_name_a_file_that_the_charter_lacks(machine: Machine, tmp_path: Path) -> None:
    # This charter is made without one file, which the model's index of tensors still names.
    (machine.original / SMALL_FILE).unlink()
    model, store = make_state_without_weights(tmp_path / "other", machine.original)
    resolver.from_folder(machine.original, ignore, store)

    with pytest.raises(ModelError, match=f"{SMALL_FILE} would be loaded"):
        frozen_of(tmp_path / "other", model)


@pytest.mark.parametrize(
    ("is_part_intact", "hub_ignores_ranges"),
    [
        pytest.param(True, False, id="intact"),
        pytest.param(False, False, id="damaged"),
        pytest.param(True, True, id="the hub sends only whole files"),
    ],
)
def test_hub_download_resumes_an_unfinished_file(
    machine: Machine, is_part_intact: bool, hub_ignores_ranges: bool
) -> None:
    first_pieces = machine.hub.files[LARGE_FILE][: 3 * PIECE_BYTES]
    (machine.own_copy / f"{LARGE_FILE}.part").write_bytes(first_pieces if is_part_intact else first_pieces[::-1])
    if hub_ignores_ranges:
        machine.hub.fault = "whole"

    warnings = machine.search()

    assert not warnings
    assert machine.has_all_weights()
    if not hub_ignores_ranges:
        has_skipped_pieces = machine.hub.sent_bytes < LARGE_FILE_BYTES - 2 * PIECE_BYTES
        assert has_skipped_pieces == is_part_intact


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ("gated", "accept its terms there, then log in"),
        ("busy", "it answers 503"),
        ("portal", "config.json is larger than the charter's"),  # a network's login page answers every request
        ("cut", f"{LARGE_FILE} broke off"),
        ("damaged", f"{LARGE_FILE} has other content than the charter's"),
    ],
)
def test_peers_are_asked_when_the_hub_fails(machine: Machine, fault: str, cause: str) -> None:
    machine.hub.fault = fault

    (warning,) = machine.search()

    assert cause in warning
    assert warning.endswith("this peer asks other peers")
    assert not (machine.own_copy / LARGE_FILE).exists()


def test_a_hub_that_sends_more_than_the_charter_names_is_cut_off_and_not_asked_again(machine: Machine) -> None:
    machine.hub.files[LARGE_FILE] *= 2

    (warning,) = machine.search()
    requests_before = machine.hub.requests
    machine.continue_after_peers_had_nothing()

    assert f"its {LARGE_FILE} is larger than the charter's" in warning
    assert (machine.own_copy / f"{LARGE_FILE}.part").stat().st_size <= LARGE_FILE_BYTES
    assert machine.hub.requests == requests_before


def test_only_the_bytes_that_the_hub_sends_count_against_a_data_cap(machine: Machine) -> None:
    machine.fill_hub_cache()
    (machine.hub_cache / LARGE_FILE).unlink()

    warnings = machine.search()

    assert not warnings
    assert machine.has_all_weights()
    protocol_overhead = 1.1
    assert DataCap(machine.state, monthly_bytes=1).used_bytes() == round(protocol_overhead * LARGE_FILE_BYTES)


def test_unresponsive_hub_is_abandoned(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub_source, "REQUEST_TIMEOUT_S", 0.05)
    machine.hub.shutdown()  # its port still takes connections

    (warning,) = machine.search()

    assert "it cannot be reached: check the network, or HTTPS_PROXY" in warning


def test_slow_hub_is_abandoned_and_retried_if_peers_have_nothing(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With these limits every download counts as slow at once.
    monkeypatch.setattr(hub_source, "SHORT_WINDOW_S", 1e-9)
    monkeypatch.setattr(hub_source, "MIN_BPS", 1e15)

    (warning,) = machine.search()
    assert "it sends less than" in warning
    assert not machine.has_all_weights()

    assert not machine.continue_after_peers_had_nothing()
    assert machine.has_all_weights()


def test_hf_hub_offline_keeps_the_peer_from_the_hub(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)

    warnings = machine.search()

    assert not warnings
    assert machine.hub.requests == 0
    assert not machine.has_all_weights()


def provide_for_command(machine: Machine, from_peers: Callable[..., None]) -> None:
    provide(machine.state, machine.model, other_states=(), from_peers=from_peers, notify=ignore)


@pytest.mark.parametrize(
    ("fault", "hub_requests", "peer_downloads"),
    [
        pytest.param("", 4, 0, id="four files from the hub"),
        pytest.param("gated", 1, 1, id="from peers after a refusal"),
    ],
)
def test_a_command_downloads_once(
    machine: Machine, tmp_path: Path, fault: str, hub_requests: int, peer_downloads: int
) -> None:
    def copy_original(store: CorpusFolder, count_bytes: Callable[[int], None]) -> None:
        resolver.from_folder(machine.original, count_bytes, store)

    from_peers = Mock(side_effect=copy_original)
    machine.hub.fault = fault

    provide_for_command(machine, from_peers)
    provide_for_command(machine, from_peers)

    assert frozen_of(machine.state, machine.model).is_relative_to(tmp_path / "cache")
    assert machine.hub.requests == hub_requests
    assert from_peers.call_count == peer_downloads


def test_a_command_names_why_each_source_failed(machine: Machine) -> None:
    machine.hub.fault = "gated"

    with pytest.raises(NetworkError, match=r"it is gated.*; no peer gave it$"):
        provide_for_command(machine, from_peers=Mock(side_effect=NetworkError("no peer gave it")))


@LONG
def test_a_command_waits_out_the_hubs_rate_limit_after_asking_peers(machine: Machine) -> None:
    hub_requests_before_peers: list[int] = []

    def ask_peers_in_vain(*_: object) -> None:
        hub_requests_before_peers.append(machine.hub.requests)

    # The hub refuses more requests than the command makes. Peers are asked right after the first refusal.
    machine.hub.rate_limited_requests = 8
    with pytest.raises(NetworkError, match=r"limits this address's requests[^;]*$"):
        provide_for_command(machine, ask_peers_in_vain)
    assert hub_requests_before_peers == [1]

    # Now it refuses only two more.
    machine.hub.rate_limited_requests = machine.hub.requests + 2
    provide_for_command(machine, from_peers=ignore)
    assert frozen_of(machine.state, machine.model)


def test_estimates_count_the_weights_that_the_machine_has(machine: Machine) -> None:
    # The estimate has two parts: the bytes on this machine, and those of them on the state folder's disk.
    all_bytes = machine.model.adapter.frozen_bytes
    assert estimate_local_bytes(machine.state, adopted=None, model=machine.model) == (0, 0)

    machine.fill_hub_cache()

    assert estimate_local_bytes(machine.state, adopted=None, model=machine.model) == (all_bytes, all_bytes)


def test_model_folder_linked_in_place_of_the_peers_own_is_not_modified(machine: Machine) -> None:
    (machine.original / "tokenizer.json").write_text("{}")
    machine.fill_hub_cache()
    shutil.rmtree(machine.own_copy)
    machine.own_copy.symlink_to(machine.hub_cache)

    with pytest.raises(StateError, match=r"holds tokenizer.json.*--adopt"):
        machine.search()

    assert read_weight_files(machine.hub_cache) == read_weight_files(machine.original)


def test_bootstrap_node_replaces_an_earlier_folder_with_the_given_one(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start_bootstrap_node(adopt: Path | None) -> bool:
        """Return whether the node has all the weights."""
        return link_frozen(tmp_path / "charter.toml", machine.model, adopt, machine.state, notify=ignore)

    monkeypatch.setattr(model_files, "open_verified", lambda *_: True)  # the run's other files do not matter here
    earlier = shutil.copytree(machine.original, tmp_path / "earlier")
    assert start_bootstrap_node(adopt=earlier)

    # Damage to the earlier folder reaches the node's hard links, and adopting an intact one repairs them.
    flip_first_bit(earlier / LARGE_FILE)
    assert start_bootstrap_node(adopt=machine.original)
    assert machine.has_all_weights()

    # The damaged folder is refused, and the node keeps its intact files.
    with pytest.raises(ModelError, match=f"{earlier / LARGE_FILE} has other content"):
        start_bootstrap_node(adopt=earlier)
    assert start_bootstrap_node(adopt=None)
    assert machine.has_all_weights()
