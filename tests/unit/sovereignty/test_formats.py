"""Data files are known by the endings of their names, however a system spells them."""

import pytest

from swarm.sovereignty.files.formats import DATA_SUFFIXES, PACKED_SUFFIXES, Format, Kind, format_of


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("speech.txt", Format(Kind.TEXT)),
        ("README.MD", Format(Kind.TEXT)),
        ("below/a folder.d/rows.jsonl", Format(Kind.JSON_LINES)),
        ("rows.NDJSON.GZ", Format(Kind.JSON_LINES, "gz")),
        ("rows.json.zst", Format(Kind.JSON_ARRAY, "zst")),
        ("table.Csv", Format(Kind.CSV)),
        ("table.tsv.gz", Format(Kind.TSV, "gz")),
        ("speeches[1].parquet", Format(Kind.PARQUET)),
        ("de.txt.xz", Format(Kind.TEXT, "xz")),
        ("shard.jsonl.zstd", Format(Kind.JSON_LINES, "zst")),
        ("train/data-00000-of-00001.arrow", Format(Kind.ARROW)),
        ("AA/wiki_00", Format(Kind.WIKI)),
        ("AB/wiki_07.bz2", Format(Kind.WIKI, "bz2")),
        ("v1.2.txt", Format(Kind.TEXT)),
    ],
)
def test_the_ending_names_the_format(name: str, expected: Format) -> None:
    assert format_of(name) == expected


@pytest.mark.parametrize(
    "name",
    ["._speech.txt", "below/._a.jsonl", ".hidden.txt", ".txt", "txt", "a.gz", "a.txt.zip", "a.txt.gz.gz", "", "a."],
)
def test_other_files_are_no_data_files(name: str) -> None:
    assert format_of(name) is None


def test_every_ending_counts_also_packed() -> None:
    for suffix in DATA_SUFFIXES:
        plain = format_of(f"a{suffix}")
        assert plain is not None and plain.packed == ""
        for packed in PACKED_SUFFIXES:
            assert format_of(f"a{suffix}{packed}") == Format(plain.kind, packed[1:].replace("zstd", "zst"))  # type: ignore[arg-type]
