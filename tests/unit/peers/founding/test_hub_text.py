"""Tests `tapestry corpus pack hf://datasets/...`, which turns a data set on Hugging Face into shards of tokens.

A local stand-in plays the hub. A data set's *card* holds its licence, and may define *configs*, which are named
selections of its files. `pack_corpus` runs the command and returns its JSON report, and `invoke_pack` lets it fail.
"""

import gzip
import io
import random
from collections.abc import Iterator
from pathlib import Path

import pytest
from huggingface_hub import constants

from peers.founding import hub_text
from tests.unit.peers.data.packing import (
    encode_text_rows,
    invoke_pack,
    pack_corpus,
    read_all_files,
    read_packed_texts,
    write_tokenizer,
)
from tests.unit.peers.models.chat_tokenizers import write_chat_tokenizer
from tests.unit.peers.models.stand_in_hub import COMMIT, DATASET, StandInHub, stand_in_hub

ADDRESS = f"hf://datasets/{DATASET}"
TINY_VOCABULARY = ("--vocabulary", 257)
GERMAN_CONFIG = {
    "config_name": "german",
    "data_files": [{"split": "train", "path": "de/train-*"}, {"split": "test", "path": "de/test-*"}],
}
ENGLISH_CONFIG = {"config_name": "en", "data_files": "en/*.jsonl.gz"}
WRONG_USAGE = 2
FAILURE = 1


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StandInHub]:
    """A hub with one data set, whose training texts are "eins" and "one", and whose test text is "Probe"."""
    monkeypatch.setattr(hub_text, "RETRIES", 0)
    with stand_in_hub(tmp_path / "cache") as hub:
        hub.card = {"license": "cc-by-4.0", "language": ["de"]}
        hub.files = {
            "README.md": b"a card",
            "dataset_infos.json": b"{}",
            "de/train-0.jsonl": encode_text_rows(["eins", None]),
            "de/test-0.jsonl": encode_text_rows(["Probe"]),
            "en/train-0.jsonl.gz": gzip.compress(encode_text_rows(["one"])),
        }
        yield hub


@pytest.fixture
def out(tmp_path: Path) -> Path:
    return tmp_path / "out"


def make_random_texts(seed: int, count: int) -> list[str | None]:
    """Return texts of about 1,100 bytes each, which compress poorly."""
    rng = random.Random(seed)
    return [rng.randbytes(500).hex(" ", 4) for _ in range(count)]


def test_a_data_set_is_packed_under_its_cards_licence(hub: StandInHub, out: Path) -> None:
    report = pack_corpus(ADDRESS, out, *TINY_VOCABULARY)

    assert read_packed_texts(out) == ["eins", "one"]
    (source,) = report["sources"]
    assert source["name"] == DATASET
    assert source["label"] == "open"
    assert source["licence"] == "CC-BY-4.0"
    assert source["language"] == "de"
    assert report["origin"] == f"{DATASET}@{COMMIT}"
    assert report["skipped_rows"] == 1


def test_only_training_files_are_downloaded_and_none_is_cached(hub: StandInHub, out: Path, tmp_path: Path) -> None:
    report = pack_corpus(ADDRESS, out, *TINY_VOCABULARY)

    assert {file["path"] for file in report["left_out"]} == {"README.md", "dataset_infos.json", "de/test-0.jsonl"}
    assert "(de/test-0.jsonl): a test or validation split" in report["stderr"]
    assert set(hub.downloaded) == {"de/train-0.jsonl", "en/train-0.jsonl.gz"}
    assert not (tmp_path / "cache").exists()


@pytest.mark.parametrize(
    ("address", "texts"),
    [
        pytest.param(f"{ADDRESS}/de/", ["eins"], id="folder"),
        pytest.param(f"{ADDRESS}@v1/de/test-*", ["Probe"], id="pattern at a tag"),
        pytest.param(f"{ADDRESS}@refs/pr/2/*/train-*", ["eins", "one"], id="pattern at a pull request"),
        pytest.param(f"{ADDRESS}@{COMMIT}/de/test-0.jsonl", ["Probe"], id="file at a commit"),
        pytest.param(f"{ADDRESS}/german", ["eins"], id="config"),
        pytest.param(f"{ADDRESS}/en", ["one"], id="config named like its folder"),
        pytest.param(f"https://huggingface.co/datasets/{DATASET}/tree/main/de", ["eins"], id="address from a browser"),
    ],
)
def test_a_path_names_a_config_a_folder_or_files(address: str, texts: list[str], hub: StandInHub, out: Path) -> None:
    hub.card["configs"] = [GERMAN_CONFIG, ENGLISH_CONFIG]

    pack_corpus(address, out, *TINY_VOCABULARY)

    assert read_packed_texts(out) == texts


def test_of_several_configs_without_a_default_one_must_be_named(hub: StandInHub, out: Path) -> None:
    hub.card["configs"] = [GERMAN_CONFIG, ENGLISH_CONFIG]

    assert f"has 2 configs (german, en): name one, as in {ADDRESS}/german" in invoke_pack(ADDRESS, out).stderr


def test_of_several_configs_the_default_is_taken(hub: StandInHub, out: Path) -> None:
    hub.card["configs"] = [GERMAN_CONFIG, ENGLISH_CONFIG | {"default": True}]

    pack_corpus(ADDRESS, out, *TINY_VOCABULARY)

    assert read_packed_texts(out) == ["one"]


def encode_large_file(texts: list[str | None], suffix: str) -> bytes:
    import pyarrow.parquet

    if suffix == "jsonl.gz":
        return gzip.compress(encode_text_rows(texts * 4), compresslevel=1)
    file = io.BytesIO()
    pyarrow.parquet.write_table(pyarrow.table({"text": texts}), file, row_group_size=100)
    return file.getvalue()


@pytest.mark.parametrize("suffix", ["jsonl.gz", "parquet"])
def test_only_the_beginning_is_downloaded_for_a_few_tokens(
    suffix: str, hub: StandInHub, out: Path, tmp_path: Path
) -> None:
    texts = make_random_texts(seed=0, count=1500)
    large_file = encode_large_file(texts, suffix)
    hub.files = {f"data/{number}.{suffix}": large_file for number in range(3)}

    report = pack_corpus(ADDRESS, out, "--tokenizer", write_tokenizer("bytes", tmp_path), "--tokens", "5k")

    assert report["tokens"] == 5000
    assert read_packed_texts(out)[:4] == texts[:4], "four whole texts fit into 5,000 bytes"
    assert set(hub.downloaded) == {f"data/0.{suffix}"}
    assert hub.sent_bytes < len(large_file) / 2


def test_conversations_are_packed_only_with_a_tokenizer_that_has_a_template(
    hub: StandInHub, out: Path, tmp_path: Path
) -> None:
    three_conversations = b'{"instruction": "Count.", "output": "one"}\n' * 3
    hub.files = {"0.jsonl": three_conversations, "1.jsonl": three_conversations}
    assert "give --tokenizer MODEL" in invoke_pack(ADDRESS, out).stderr

    report = pack_corpus(ADDRESS, out, "--tokenizer", write_chat_tokenizer(tmp_path / "tokenizer"))

    assert report["conversations"] == 6
    assert report["shards"] == 1


def test_interrupted_download_resumes(
    hub: StandInHub, out: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peers.data.shards.batching._BATCH_BYTES", 4000)
    hub.files = {f"{number}.jsonl": encode_text_rows(make_random_texts(seed=number, count=10)) for number in range(4)}
    byte_tokenizer = ("--tokenizer", write_tokenizer("bytes", tmp_path))

    # Each file has about 11 kB, so the hub fails at the third.
    hub.busy_after_bytes = 30_000
    error = invoke_pack(ADDRESS, out, *byte_tokenizer).stderr
    assert "the same command resumes" in error
    assert f"answers 503 for {DATASET}" in error

    # The second try keeps the tokens of the first two files.
    hub.busy_after_bytes = 2**60
    hub.downloaded = []
    assert pack_corpus(ADDRESS, out, *byte_tokenizer)["resumed_tokens"] > 20_000
    assert hub.downloaded == ["2.jsonl", "3.jsonl"]

    # The result is that of an uninterrupted download, even from a hub that can only send whole files.
    hub.fault = "whole"
    pack_corpus(ADDRESS, tmp_path / "uninterrupted", *byte_tokenizer)
    assert read_all_files(out) == read_all_files(tmp_path / "uninterrupted")


def test_field_option_selects_the_text_field_on_the_hub_and_on_disk(hub: StandInHub, out: Path, tmp_path: Path) -> None:
    rows = encode_text_rows(["eins"], "content")
    hub.files = {"a.jsonl": rows}
    (tmp_path / "text").mkdir()
    (tmp_path / "text/a.jsonl").write_bytes(rows)
    assert "but content: name the one with the text, as in --field content" in invoke_pack(ADDRESS, out).stderr

    pack_corpus(ADDRESS, out, *TINY_VOCABULARY, "--field", "content")
    pack_corpus(tmp_path / "text", tmp_path / "local", *TINY_VOCABULARY, "--field", "content", "--licence", "MIT")

    assert read_packed_texts(out) == ["eins"]
    assert read_packed_texts(tmp_path / "local") == ["eins"]


@pytest.mark.parametrize(
    ("cards_licence", "options", "label", "licence"),
    [
        pytest.param(["cc-by-sa-3.0", "gfdl"], (), "open", "CC-BY-SA-3.0 AND GFDL", id="two open licences"),
        pytest.param("cc-by-nc-4.0", (), "controlled", "cc-by-nc-4.0", id="non-commercial"),
        pytest.param("unknown", ("--licence", "cc0-1.0"), "open", "CC0-1.0", id="given by the user"),
    ],
)
def test_label_and_licence_follow_the_card_and_the_options(
    cards_licence: object,
    options: tuple[str, ...],
    label: str,
    licence: str,
    hub: StandInHub,
    out: Path,
    tmp_path: Path,
) -> None:
    hub.card = {"license": cards_licence}

    (source,) = pack_corpus(ADDRESS, out, *TINY_VOCABULARY, *options)["sources"]

    assert source["label"] == label
    assert source["licence"] == licence
    # The policy that the command wrote gives the same labels when it is used again.
    repeated = pack_corpus(ADDRESS, tmp_path / "again", *TINY_VOCABULARY, "--policy", out / "policy.toml")
    assert repeated["sources"] == [source]


def test_a_gated_set_needs_a_token_and_is_not_open(hub: StandInHub, out: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hub.fault = "gated"
    assert f"{DATASET} is gated: accept its terms at" in invoke_pack(ADDRESS, out).stderr
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", False)
    monkeypatch.setenv("HF_TOKEN", "hf_made_up")

    report = pack_corpus(ADDRESS, out, *TINY_VOCABULARY)

    assert report["sources"][0]["label"] == "controlled"


@pytest.mark.parametrize(
    ("address", "hub_settings", "exit_code", "message"),
    [
        ("hf://datasets/maker/other", {}, WRONG_USAGE, "gives no data set maker/other: check the spelling"),
        ("hf://datasets/texts", {}, WRONG_USAGE, "write hf://datasets/OWNER/NAME"),
        (f"hf://{DATASET}", {}, WRONG_USAGE, "write hf://datasets/OWNER/NAME"),
        (f"{ADDRESS}@v9", {}, WRONG_USAGE, "has no revision v9"),
        (
            f"{ADDRESS}/fr",
            {},
            WRONG_USAGE,
            "has no config, folder or file fr, but README.md, dataset_infos.json, de, en",
        ),
        (ADDRESS, {"card": {}}, FAILURE, "names no licence: give --licence ID"),
        # This data set has only a loading script.
        (ADDRESS, {"files": {"README.md": b"", "texts.py": b""}}, FAILURE, f"try {ADDRESS}@refs/convert/parquet"),
        # A network's login page answers in place of the hub.
        (ADDRESS, {"fault": "portal"}, FAILURE, "Hugging Face cannot be reached"),
        (ADDRESS, {"fault": "busy"}, FAILURE, "answers 503"),
    ],
)
def test_bad_data_sets_are_refused_and_leave_nothing(
    address: str, hub_settings: dict[str, object], exit_code: int, message: str, hub: StandInHub, tmp_path: Path
) -> None:
    for name, value in hub_settings.items():
        setattr(hub, name, value)

    result = invoke_pack(address, tmp_path / "out")

    assert result.exit_code == exit_code
    assert message in result.stderr
    assert list(tmp_path.iterdir()) == []
