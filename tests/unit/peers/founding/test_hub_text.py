"""`tapestry corpus pack hf://datasets/...`, against a stand-in for the hub."""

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

AT = f"hf://datasets/{DATASET}"
SMALL = ("--vocabulary", 257)
CONFIGS = [
    {"config_name": "german", "data_files": [{"split": s, "path": f"de/{s}-*"} for s in ("train", "test")]},
    {"config_name": "en", "data_files": "en/*.jsonl.gz"},
]


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StandInHub]:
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


def many(seed: int, count: int) -> list[str | None]:
    draw = random.Random(seed)
    return [draw.randbytes(500).hex(" ", 4) for _ in range(count)]


def test_a_data_set_is_packed_under_its_cards_licence(hub: StandInHub, tmp_path: Path) -> None:
    report = pack_corpus(AT, tmp_path / "out", *SMALL)
    assert read_packed_texts(tmp_path / "out") == ["eins", "one"]
    (source,) = report["sources"]
    assert [source[key] for key in ("name", "label", "licence", "language")] == [DATASET, "open", "CC-BY-4.0", "de"]
    assert (report["origin"], report["skipped_rows"]) == (f"{DATASET}@{COMMIT}", 1)
    assert {each["path"] for each in report["left_out"]} == {"README.md", "dataset_infos.json", "de/test-0.jsonl"}
    assert "(test-0.jsonl): a test or validation split" in report["said"]
    assert set(hub.downloaded) == {"de/train-0.jsonl", "en/train-0.jsonl.gz"}
    assert not (tmp_path / "cache").exists()


@pytest.mark.parametrize(
    ("address", "found"),
    [
        (f"{AT}/de/", ["eins"]),
        (f"{AT}@v1/de/test-*", ["Probe"]),
        (f"{AT}@refs/pr/2/*/train-*", ["eins", "one"]),
        (f"{AT}@{COMMIT}/de/test-0.jsonl", ["Probe"]),
        (f"{AT}/german", ["eins"]),
        (f"{AT}/en", ["one"]),
        (f"https://huggingface.co/datasets/{DATASET}/tree/main/de", ["eins"]),
    ],
)
def test_a_path_names_a_config_a_folder_or_files(
    address: str, found: list[str], hub: StandInHub, tmp_path: Path
) -> None:
    hub.card["configs"] = CONFIGS
    pack_corpus(address, tmp_path / "out", *SMALL)
    assert read_packed_texts(tmp_path / "out") == found


def test_of_several_configs_the_default_is_taken(hub: StandInHub, tmp_path: Path) -> None:
    hub.card["configs"] = CONFIGS
    assert f"has 2 configs (german, en): name one, as in {AT}/german" in invoke_pack(AT, tmp_path / "out").stderr
    hub.card["configs"] = [CONFIGS[0], CONFIGS[1] | {"default": True}]
    pack_corpus(AT, tmp_path / "out", *SMALL)
    assert read_packed_texts(tmp_path / "out") == ["one"]


@pytest.mark.parametrize("ending", ["jsonl.gz", "parquet"])
def test_only_the_beginning_is_downloaded(ending: str, hub: StandInHub, tmp_path: Path) -> None:
    import pyarrow.parquet

    found = many(0, 1500)
    table = io.BytesIO()
    pyarrow.parquet.write_table(pyarrow.table({"text": found}), table, row_group_size=100)
    data = table.getvalue() if ending == "parquet" else gzip.compress(encode_text_rows(found * 4), 1)
    hub.files = {f"data/{number}.{ending}": data for number in range(3)}
    report = pack_corpus(AT, tmp_path / "out", "--tokenizer", write_tokenizer("bytes", tmp_path), "--tokens", "5k")
    assert report["tokens"] == 5000
    assert read_packed_texts(tmp_path / "out")[:4] == found[:4]
    assert set(hub.downloaded) == {f"data/0.{ending}"}
    assert hub.sent_bytes < len(data) / 2


def test_conversations_are_packed_in_a_given_tokenizers_template(hub: StandInHub, tmp_path: Path) -> None:
    hub.files = {f"{number}.jsonl": b'{"instruction": "Count.", "output": "one"}\n' * 3 for number in range(2)}
    assert "give --tokenizer MODEL" in invoke_pack(AT, tmp_path / "out").stderr
    report = pack_corpus(AT, tmp_path / "out", "--tokenizer", write_chat_tokenizer(tmp_path / "tokenizer"))
    assert (report["conversations"], report["shards"]) == (6, 1)


def test_interrupted_download_resumes(hub: StandInHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("peers.data.shards.batching._BATCH_BYTES", 4000)
    hub.files = {f"{number}.jsonl": encode_text_rows(many(number, 10)) for number in range(4)}
    given = ("--tokenizer", write_tokenizer("bytes", tmp_path))
    hub.busy_after_bytes = 30_000
    said = invoke_pack(AT, tmp_path / "out", *given).stderr
    assert "the same command resumes" in said
    assert f"answers 503 for {DATASET}" in said
    hub.busy_after_bytes, hub.downloaded = 2**60, []
    assert pack_corpus(AT, tmp_path / "out", *given)["resumed_tokens"] > 20_000
    assert hub.downloaded == ["2.jsonl", "3.jsonl"]
    hub.fault = "whole"
    pack_corpus(AT, tmp_path / "whole", *given)
    assert read_all_files(tmp_path / "out") == read_all_files(tmp_path / "whole")


def test_field_option_selects_the_text_field(hub: StandInHub, tmp_path: Path) -> None:
    hub.files = {"a.jsonl": encode_text_rows(["eins"], "content")}
    assert "but content: name the one with the text, as in --field content" in invoke_pack(AT, tmp_path / "out").stderr
    pack_corpus(AT, tmp_path / "out", *SMALL, "--field", "content")
    (tmp_path / "text").mkdir()
    (tmp_path / "text/a.jsonl").write_bytes(hub.files["a.jsonl"])
    pack_corpus(tmp_path / "text", tmp_path / "local", *SMALL, "--field", "content", "--licence", "MIT")
    assert read_packed_texts(tmp_path / "out") == read_packed_texts(tmp_path / "local") == ["eins"]


@pytest.mark.parametrize(
    ("card", "words", "label", "licence"),
    [
        (["cc-by-sa-3.0", "gfdl"], (), "open", "CC-BY-SA-3.0 AND GFDL"),
        ("cc-by-nc-4.0", (), "controlled", "cc-by-nc-4.0"),
        ("unknown", ("--licence", "cc0-1.0"), "open", "CC0-1.0"),
    ],
)
def test_label_and_licence_follow_the_card_and_the_options(
    card: object, words: tuple[str, ...], label: str, licence: str, hub: StandInHub, tmp_path: Path
) -> None:
    hub.card = {"license": card}
    (source,) = pack_corpus(AT, tmp_path / "out", *SMALL, *words)["sources"]
    assert (source["label"], source["licence"]) == (label, licence)
    (again,) = pack_corpus(AT, tmp_path / "again", *SMALL, "--policy", tmp_path / "out/policy.toml")["sources"]
    assert again == source


def test_a_gated_set_needs_a_token_and_is_not_open(
    hub: StandInHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub.fault = "gated"
    assert f"{DATASET} is gated: accept its terms at" in invoke_pack(AT, tmp_path / "out").stderr
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", False)
    monkeypatch.setenv("HF_TOKEN", "hf_made_up")
    assert pack_corpus(AT, tmp_path / "out", *SMALL)["sources"][0]["label"] == "controlled"


@pytest.mark.parametrize(
    ("address", "change", "code", "sentence"),
    [
        ("hf://datasets/maker/other", {}, 2, "gives no data set maker/other: check the spelling"),
        ("hf://datasets/texts", {}, 2, "write hf://datasets/OWNER/NAME"),
        (f"hf://{DATASET}", {}, 2, "write hf://datasets/OWNER/NAME"),
        (f"{AT}@v9", {}, 2, "has no revision v9"),
        (f"{AT}/fr", {}, 2, "has no config, folder or file fr, but README.md, dataset_infos.json, de, en"),
        (AT, {"card": {}}, 1, "names no licence: give --licence ID"),
        (AT, {"files": {"README.md": b"", "texts.py": b""}}, 1, f"try {AT}@refs/convert/parquet"),
        (AT, {"fault": "portal"}, 1, "Hugging Face cannot be reached"),
        (AT, {"fault": "busy"}, 1, "answers 503"),
    ],
)
def test_bad_data_sets_are_refused_and_leave_nothing(
    address: str, change: dict[str, object], code: int, sentence: str, hub: StandInHub, tmp_path: Path
) -> None:
    vars(hub).update(change)
    result = invoke_pack(address, tmp_path / "out")
    assert (result.exit_code, list(tmp_path.iterdir())) == (code, [])
    assert sentence in result.stderr
