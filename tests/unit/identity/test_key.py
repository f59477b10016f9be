"""A peer's Ed25519 key: its file, the files that are refused, its signatures and its peer id."""

import os
import stat
import tempfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.errors import IdentityError, UsageError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId, parse_peer_id, public_key_of, verify

SEED = bytes(32)
IDENTITY = Identity.from_seed(SEED)
# libp2p's protobuf header of an Ed25519 private key. The seed and the public key follow it.
KEY_FILE_HEADER = bytes.fromhex("08011240")
KEY_FILE = KEY_FILE_HEADER + SEED + public_key_of(IDENTITY.peer_id)


@pytest.fixture
def key_path(tmp_path: Path) -> Path:
    return tmp_path / "key"


def assert_key_file_is_refused(content: bytes) -> None:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "key"
        path.write_bytes(content)
        path.chmod(0o600)

        with pytest.raises(IdentityError):
            Identity.load(path)


def test_a_saved_key_loads_as_the_same_peer(key_path: Path) -> None:
    identity = Identity.generate()

    identity.save(key_path)
    loaded = Identity.load(key_path)

    assert loaded.peer_id == identity.peer_id
    assert verify(identity.peer_id, loaded.sign("test", b"hello"), "test", b"hello")


def test_the_file_is_libp2ps_private_key_for_its_owner_only(key_path: Path) -> None:
    seed = bytes(range(32))
    identity = Identity.from_seed(seed)

    previous_umask = os.umask(0)
    try:
        identity.save(key_path)
    finally:
        os.umask(previous_umask)

    assert key_path.read_bytes() == KEY_FILE_HEADER + seed + public_key_of(identity.peer_id)
    assert stat.S_IMODE(key_path.stat().st_mode) == 0o600


def test_a_seed_gives_the_same_peer_id_every_time() -> None:
    assert Identity.from_seed(SEED).peer_id == IDENTITY.peer_id
    assert IDENTITY.peer_id.startswith("12D3KooW"), "libp2p's ids of Ed25519 keys all begin like this"


def test_save_never_overwrites(key_path: Path) -> None:
    Identity.generate().save(key_path)
    original_content = key_path.read_bytes()

    with pytest.raises(IdentityError, match="exists already"):
        Identity.generate().save(key_path)

    assert key_path.read_bytes() == original_content


def test_save_into_a_missing_folder_is_a_usage_error(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="does not exist"):
        Identity.generate().save(tmp_path / "nowhere" / "key")


def test_load_of_a_missing_file_is_a_usage_error(key_path: Path) -> None:
    with pytest.raises(UsageError, match="does not exist"):
        Identity.load(key_path)


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620, 0o601], ids=oct)
def test_a_file_open_to_others_is_refused_with_the_remedy(key_path: Path, mode: int) -> None:
    Identity.generate().save(key_path)
    key_path.chmod(mode)

    with pytest.raises(IdentityError, match=f"chmod 600 {key_path}"):
        Identity.load(key_path)


@given(st.binary(max_size=80))
def test_other_bytes_are_no_key_file(content: bytes) -> None:
    assert_key_file_is_refused(content)


@given(position=st.integers(0, len(KEY_FILE) - 1), flipped_bits=st.integers(1, 255))
def test_a_damaged_key_file_is_refused(position: int, flipped_bits: int) -> None:
    content = bytearray(KEY_FILE)
    content[position] ^= flipped_bits

    assert_key_file_is_refused(bytes(content))


def test_a_folder_is_no_key_file(tmp_path: Path) -> None:
    with pytest.raises(IdentityError, match="not a file"):
        Identity.load(tmp_path)


def test_signature_verifies_only_for_its_signer_domain_and_message() -> None:
    """The domain names the kind of statement, so that a signed join cannot pass for a vote."""
    other_peer = Identity.from_seed(b"\1" * 32).peer_id

    signature = IDENTITY.sign("join", b"round 1")

    assert verify(IDENTITY.peer_id, signature, "join", b"round 1")
    assert not verify(IDENTITY.peer_id, signature, "vote", b"round 1")
    assert not verify(IDENTITY.peer_id, signature, "join", b"round 2")
    assert not verify(other_peer, signature, "join", b"round 1")


def test_one_key_has_one_spelling() -> None:
    peer_id = IDENTITY.peer_id
    signature = IDENTITY.sign("domain", b"message")

    assert parse_peer_id(peer_id) == peer_id
    for spelling in (peer_id + " ", peer_id + "\n", " " + peer_id):
        with pytest.raises(ValueError):
            parse_peer_id(spelling)
        assert not verify(PeerId(spelling), signature, "domain", b"message")


def test_the_private_key_does_not_show_in_text() -> None:
    identity = Identity.from_seed(b"\x07" * 32)

    assert repr(identity) == f"Identity({identity.peer_id})"
