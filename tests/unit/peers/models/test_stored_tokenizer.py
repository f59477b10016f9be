"""A peer stores the run's tokenizer in its state folder, if it has the charter's digest, and finds it there later."""

import json
from pathlib import Path

import pytest

from peers.data.tokenizer import TOKENIZER_NAME, find_tokenizer, has_tokenizer, keep_tokenizer, tokenizer_digest_of
from swarm.errors import ModelError


@pytest.fixture
def state(tmp_path: Path) -> Path:
    """A peer's empty state folder."""
    folder = tmp_path / "state"
    folder.mkdir()
    return folder


@pytest.fixture
def digest(checkpoint: Path) -> str:
    """The digest of the run's tokenizer, which is that of `checkpoint`."""
    return tokenizer_digest_of(checkpoint)


def alter_tokenizer(folder: Path) -> None:
    """Change the tokenizer's file just enough to change its digest."""
    path = folder / TOKENIZER_NAME
    path.write_text(json.dumps(json.loads(path.read_text()) | {"version": "1.0 "}))


def test_another_tokenizer_is_not_stored(state: Path, checkpoint_copy: Path, digest: str) -> None:
    alter_tokenizer(checkpoint_copy)

    keep_tokenizer(state, checkpoint_copy, digest)

    assert not (state / "tokenizer").exists()


def test_the_runs_tokenizer_is_stored_without_the_weights(state: Path, checkpoint: Path, digest: str) -> None:
    keep_tokenizer(state, checkpoint, digest)

    assert has_tokenizer(state / "tokenizer", digest)
    assert find_tokenizer(state, digest) == state / "tokenizer"
    assert not list((state / "tokenizer").glob("*.safetensors"))


def test_stored_tokenizer_is_replaced_neither_by_another_nor_by_itself(
    state: Path, checkpoint: Path, checkpoint_copy: Path, digest: str
) -> None:
    keep_tokenizer(state, checkpoint, digest)
    alter_tokenizer(checkpoint_copy)

    keep_tokenizer(state, checkpoint_copy, digest)
    keep_tokenizer(state, state / "tokenizer", digest)

    assert has_tokenizer(state / "tokenizer", digest)


def test_damaged_tokenizer_is_stored_again(state: Path, checkpoint: Path, digest: str) -> None:
    keep_tokenizer(state, checkpoint, digest)
    alter_tokenizer(state / "tokenizer")

    keep_tokenizer(state, checkpoint, digest)

    assert has_tokenizer(state / "tokenizer", digest)


def test_no_tokenizer_is_stored_for_byte_tokens(state: Path, checkpoint: Path) -> None:
    no_digest = ""

    keep_tokenizer(state, checkpoint, no_digest)

    assert list(state.iterdir()) == []


@pytest.mark.parametrize("location", ["tokenizer", "shared-base", "shared-base.before-1"])
def test_tokenizer_is_found_in_any_of_its_locations(
    location: str, state: Path, checkpoint_copy: Path, digest: str
) -> None:
    """The folders named `shared-base` are the peer's exports of the model, which include the tokenizer."""
    (state / "shared-base").mkdir()
    with pytest.raises(ModelError, match=r"does not hold the tokenizer .* copy its files .* to .*/state/tokenizer$"):
        find_tokenizer(state, digest)

    checkpoint_copy.replace(state / location)
    assert find_tokenizer(state, digest) == state / location

    alter_tokenizer(state / location)
    with pytest.raises(ModelError, match="does not hold the tokenizer that this run began with"):
        find_tokenizer(state, digest)
