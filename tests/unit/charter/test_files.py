"""Charters round-trip through TOML, and every malformed text is refused with its cause."""

import errno
import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from swarm.charter.files import MAX_CHARTER_BYTES, decode_bytes, decode_toml, encode_toml, read, write
from swarm.charter.manifest import AdamW
from swarm.charter.signing import SignedCharter, verify_charter
from swarm.errors import CharterError, UsageError
from tests.unit.charter.samples import FOUNDERS, charter, signed_charter

SIGNED = signed_charter(charter(), *FOUNDERS[:2])
TEXT = encode_toml(SIGNED)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "charter.toml"


def test_charter_round_trips_through_its_file(path: Path) -> None:
    with_tiny_numbers = replace(charter(), outer=AdamW(lr=1e-4, eps=1e-12))

    for payload in (charter(), with_tiny_numbers):
        signed = signed_charter(payload, *FOUNDERS[:2])
        write(path, signed)

        assert read(path) == signed
        assert verify_charter(read(path)) == payload


def test_unsigned_charter_can_be_written_and_read(path: Path) -> None:
    write(path, SignedCharter(charter=charter()))

    assert read(path).signatures == ()


def test_comments_and_omitted_defaults_leave_the_signatures_valid() -> None:
    text = "# our spring run\n" + TEXT.replace("mad_factor = 6.0\n", "")

    assert "mad_factor" not in text
    assert verify_charter(decode_toml(text)) == charter()


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        ("created = ", "created = 1.5 #", "run.created"),
        ("inner_steps = 10", 'inner_steps = "ten"', "training.inner_steps"),
        ("inner_steps = 10", "inner_stepz = 10", "inner_stepz"),
        ('mode = "diloco"', 'mode = "fast"', "training.mode"),
        ('kind = "nesterov"', 'kind = "sgd"', "outer.kind"),
        ("version = 1", "version = 2", "version"),
        ("threshold = 2\n", "", "threshold"),
        ("[run]", "[run", "not TOML"),
        ("signature = ", "sig = ", "signatures"),
        pytest.param("parameters = 1000", "parameters = " + "9" * 5000, "too long", id="huge number"),
        pytest.param("version = 1", "version = " + "[" * 100_000, "nested too deeply", id="deep list"),
        pytest.param("version = 1", "a." * 100_000 + "b = 1", "dots", id="deep key"),
    ],
)
def test_the_wrong_key_is_named_in_one_line(old: str, new: str, cause: str) -> None:
    assert old in TEXT

    with pytest.raises(CharterError, match=cause) as caught:
        decode_toml(TEXT.replace(old, new, 1))

    assert "\n" not in str(caught.value)


def test_a_charter_longer_than_the_limit_is_refused(path: Path) -> None:
    text = "#" * (MAX_CHARTER_BYTES + 1)
    path.write_text(text)

    with pytest.raises(CharterError, match="longer than"):
        decode_toml(text)
    with pytest.raises(CharterError, match="longer than"):
        decode_bytes(text.encode())
    with pytest.raises(CharterError, match="longer than"):
        read(path)


@given(st.binary(max_size=200))
def test_no_bytes_crash_the_decoder(data: bytes) -> None:
    with pytest.raises(CharterError):
        decode_bytes(data)


@given(position=st.integers(0, len(TEXT.encode()) - 1), flipped_bits=st.integers(1, 255))
def test_a_changed_byte_is_refused_or_changes_nothing_that_was_signed(position: int, flipped_bits: int) -> None:
    data = bytearray(TEXT.encode())
    data[position] ^= flipped_bits

    try:
        payload = verify_charter(decode_bytes(bytes(data)))
    except CharterError:
        return

    # Some changes are harmless, such as those of white space, or of a digit's case in a signature.
    assert payload == charter()


def test_missing_file_or_folder_is_a_usage_error(tmp_path: Path) -> None:
    with pytest.raises(UsageError):
        read(tmp_path / "charter.toml")
    with pytest.raises(UsageError):
        write(tmp_path / "nowhere" / "charter.toml", SIGNED)


def test_a_folder_is_no_charter(tmp_path: Path) -> None:
    with pytest.raises(CharterError, match="cannot read"):
        read(tmp_path)
    with pytest.raises(CharterError, match="cannot write"):
        write(tmp_path, SIGNED)


def test_failed_write_keeps_the_old_file_and_no_temporary_one(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_with_full_disk(_descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    write(path, SIGNED)
    monkeypatch.setattr(os, "fsync", fail_with_full_disk)

    with pytest.raises(CharterError, match="No space left"):
        write(path, SignedCharter(charter=charter()))

    assert read(path) == SIGNED
    assert list(path.parent.iterdir()) == [path]
