"""The format of a data file is recognised by its suffix, however a system spells it."""

import pytest

from swarm.sovereignty.files.formats import DATA_SUFFIXES, PACKED_SUFFIXES, FileKind, Format, format_of


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("speech.txt", Format(FileKind.TEXT)),
        ("README.MD", Format(FileKind.TEXT)),
        ("below/a folder.d/rows.jsonl", Format(FileKind.JSON_LINES)),
        ("rows.NDJSON.GZ", Format(FileKind.JSON_LINES, "gz")),
        ("rows.json.zst", Format(FileKind.JSON_ARRAY, "zst")),
        ("table.Csv", Format(FileKind.CSV)),
        ("table.tsv.gz", Format(FileKind.TSV, "gz")),
        ("speeches[1].parquet", Format(FileKind.PARQUET)),
        ("de.txt.xz", Format(FileKind.TEXT, "xz")),
        ("shard.jsonl.zstd", Format(FileKind.JSON_LINES, "zst")),
        ("train/data-00000-of-00001.arrow", Format(FileKind.ARROW)),
        ("AA/wiki_00", Format(FileKind.WIKI)),
        ("AB/wiki_07.bz2", Format(FileKind.WIKI, "bz2")),
        ("v1.2.txt", Format(FileKind.TEXT)),
    ],
)
def test_suffix_determines_the_format(name: str, expected: Format) -> None:
    assert format_of(name) == expected


@pytest.mark.parametrize(
    "name",
    ["._speech.txt", "below/._a.jsonl", ".hidden.txt", ".txt", "txt", "a.gz", "a.txt.zip", "a.txt.gz.gz", "", "a."],
)
def test_other_files_are_no_data_files(name: str) -> None:
    assert format_of(name) is None


@pytest.mark.parametrize("suffix", sorted(DATA_SUFFIXES))
def test_every_suffix_is_also_recognised_when_compressed(suffix: str) -> None:
    uncompressed = format_of(f"a{suffix}")
    assert uncompressed is not None
    assert uncompressed.packed == ""

    for packed_suffix in PACKED_SUFFIXES:
        compression = "zst" if packed_suffix == ".zstd" else packed_suffix.removeprefix(".")
        assert format_of(f"a{suffix}{packed_suffix}") == Format(uncompressed.kind, compression)  # type: ignore[arg-type]
