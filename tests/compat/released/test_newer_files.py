"""Tests that the current code reads the files that state folders have had since release 0.11.

Their readers treat a file that they cannot decode as missing, so an incompatible change would raise no error.
"""

import json
from pathlib import Path

import blake3
import pytest

from peers.data.contents import read_contents
from peers.data.new_files import find_data_folder
from swarm.charter import passport
from swarm.identity.key import Identity
from swarm.node.discovery.server_book import ServerBook
from swarm.storage.best_round import read_best_round
from swarm.storage.kept_bases import read_kept_bases
from swarm.storage.passport_log import read_passports
from swarm.storage.past_rounds import read_trail
from swarm.storage.scoreboard import read_scoreboard
from swarm.storage.scores import read_scores
from tests.compat.released.stored import PUBLISHED, StoredRelease

SINCE_0_11 = PUBLISHED[PUBLISHED.index("56a979c") :]
pytestmark = pytest.mark.parametrize("stored", SINCE_0_11, indirect=True)


def test_contents_list_every_data_file_with_its_hash(stored: StoredRelease, peer: Path) -> None:
    data_files = stored.of(peer.name).data.glob("*.txt")

    listed = {name: digest for contents in read_contents(peer) for name, digest in contents.files}

    assert listed == {path.name: blake3.blake3(path.read_bytes()).hexdigest() for path in data_files}


def test_the_data_folder_of_the_last_start_is_found(stored: StoredRelease, peer: Path) -> None:
    found = find_data_folder(peer)

    assert found is not None
    folder, separate_policy = found
    assert folder.name == stored.of(peer.name).data.name
    assert separate_policy is None


def test_the_base_from_before_the_peers_data_is_kept(peer: Path) -> None:
    (session,) = read_trail(peer).sessions

    (kept,) = read_kept_bases(peer)

    assert kept.versions == tuple(data_set.version for data_set in session.data)


def test_the_passports_of_the_other_peers_are_kept(stored: StoredRelease, state: Path) -> None:
    others = {identity.peer_id for name, identity in stored.peers.items() if name != state.name}

    holders = {passport.decode(line).payload.peer_id for line in read_passports(state)}

    assert holders >= others


def test_the_signed_addresses_of_the_server_are_kept(stored: StoredRelease, peer: Path) -> None:
    server = Identity.load(stored.bootstrap_key).peer_id

    (address,) = ServerBook(peer).all_addresses()

    assert address.endswith(f"/p2p/{server}")


def test_own_scores_are_read_as_they_were_written(peer: Path) -> None:
    written = {series["name"]: series["points"] for series in json.loads((peer / "scores.json").read_text())["series"]}
    assert written

    scores = read_scores(peer)

    assert {series.name: [[point.round, list(point.pieces)] for point in series.points] for series in scores} == written


def test_the_scoreboard_has_signed_scores_of_both_members(peer: Path) -> None:
    assert {entry.member for entry in read_scoreboard(peer)} == {"ada", "bo"}


def test_the_best_round_is_read_as_it_was_written(peer: Path) -> None:
    written = json.loads((peer / "best-round.json").read_text())

    best = read_best_round(peer)

    assert best is not None
    assert best.round == written["round"]
    assert best.scores == written["scores"]
