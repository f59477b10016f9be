"""Whatever was made from the text of an earlier extraction is made again, and everything else is kept."""

import random
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from peers.data import gather
from peers.data.gather import DataFile, as_text_files
from peers.data.shards import journal, own
from peers.data.shards.encoding import ByteEncoding
from peers.data.shards.manifest import read_manifest
from peers.data.shards.pieces import TextFile
from peers.data.shards.pinned import decode_tokens, read_pins
from tests.unit.peers.data.data_folder import write_data_folder
from tests.unit.peers.data.own_text import make_trainer_data
from tests.unit.peers.data.packing import read_all_files
from tests.unit.peers.data.policies import write_open_policy

BEFORE_VERSIONS = 0
"""With this version, a copy gets the name that release 0.10 has given it."""
BOOK = random.Random(1).randbytes(8000).hex(" ", 4).encode()


def pack(data: Path, state: Path) -> tuple[Path, int]:
    """Pack as a starting peer does. Return the copy, and the number of bytes read."""
    sizes: list[int] = []
    location = own.create_copy_folder(state, data)
    trainer_data = make_trainer_data(data, state)
    copy = own.packed_text(trainer_data, location, ByteEncoding(), "", sizes.append, print, sequence_length=64)
    return copy, sum(sizes)


def extract_hidden_text(*_: object) -> Iterator[str]:
    yield " ".join(f"hidden {number}" for number in range(2000))


def pinned_text(copy: Path) -> dict[str, bytes]:
    tokens = {sample.dataset: b"".join(part.scored for part in sample.passages) for sample in read_pins(copy).samples}
    return {dataset: bytes(decode_tokens(data).tolist()) for dataset, data in tokens.items()}


def test_a_copy_with_documents_is_packed_again_and_loses_their_old_text(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = write_data_folder(tmp_path / "data", {"a.html": b"<p>visible", "b.txt": BOOK})
    write_open_policy(data, pages='files = ["*.html"]', book='files = ["*.txt"]')
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(gather, "EXTRACTION_VERSION", BEFORE_VERSIONS)
        earlier_release.setattr(gather, "extracted", extract_hidden_text)
        copy, _ = pack(data, tmp_path / "state")
    old_samples = pinned_text(copy)
    old_digest = read_manifest(copy).digest

    pack(data, tmp_path / "state")

    assert b"hidden" in old_samples["pages"]
    assert pinned_text(copy) == {"book": old_samples["book"]}
    assert not any(b"hidden" in content.replace(b"\0", b"") for content in read_all_files(copy.parent).values())
    assert read_manifest(copy).digest != old_digest  # so the peer's position in the old text is not used


def test_copies_of_a_page_are_made_again_only_if_a_style_sheet_changes(tmp_path: Path) -> None:
    page = b"<link rel=stylesheet href=a.css><h1>draft</h1><p>" + BOOK
    data = write_data_folder(tmp_path / "data", {"a.html": page, "a.css": b""}, patterns=["*.html"])
    files = [DataFile(path=bytes(data / "a.html"), depth=1)]
    pack(data, tmp_path / "state")
    (old_copy,) = as_text_files(files, tmp_path)
    assert "draft" in old_copy.read_text()
    assert pack(data, tmp_path / "state")[1] == 0

    (data / "a.css").write_text("h1 { display: none }")

    (new_copy,) = as_text_files(files, tmp_path)
    assert "draft" not in new_copy.read_text()
    assert pack(data, tmp_path / "state")[1] > 0


def test_a_copy_without_documents_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = write_data_folder(tmp_path / "data", {"b.txt": BOOK, "unlabelled.html": b"<p>a"}, patterns=["*.txt"])
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(gather, "EXTRACTION_VERSION", BEFORE_VERSIONS)
        pack(data, tmp_path / "state")

    _, read_bytes = pack(data, tmp_path / "state")

    assert read_bytes == 0


def test_a_copy_of_text_with_an_encoding_is_packed_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = write_data_folder(tmp_path / "data", {"b.txt": BOOK})
    write_open_policy(data, book='files = ["*.txt"]\nencoding = "cp1252"')
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(gather, "EXTRACTION_VERSION", BEFORE_VERSIONS)
        pack(data, tmp_path / "state")

    _, read_bytes = pack(data, tmp_path / "state")

    assert read_bytes >= len(BOOK)


def test_an_interrupted_packing_depends_on_the_extraction_only_for_documents(tmp_path: Path) -> None:
    write_data_folder(tmp_path, {"a.html": b"a", "b.txt": b"b"})
    earlier_keys = ["path", "field", "encoding", "dataset", "quoting", "drop_duplicates"]

    def keys_of(name: str) -> list[str]:
        identity = journal.file_identity(TextFile.on_disk(DataFile(path=bytes(tmp_path / name))))
        return list(msgspec.json.decode(msgspec.json.encode(identity))[0])

    assert keys_of("b.txt") == earlier_keys
    assert "extraction" in keys_of("a.html")


def test_a_converted_copy_of_a_document_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_data_folder(tmp_path, {"a.html": b"<p>visible"})
    files = [DataFile(path=bytes(tmp_path / "a.html"))]
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(gather, "EXTRACTION_VERSION", BEFORE_VERSIONS)
        earlier_release.setattr(gather, "extracted", extract_hidden_text)
        as_text_files(files, tmp_path)

    as_text_files(files, tmp_path)

    assert [path.read_text() for path in (tmp_path / "texts").iterdir()] == ["visible\n"]
