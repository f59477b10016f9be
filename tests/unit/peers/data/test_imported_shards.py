"""`tapestry corpus pack` imports Megatron's shards, and gives the same corpus as their text would."""

import json
import random
import re
import struct
from collections.abc import Callable, Sequence
from itertools import accumulate, chain
from pathlib import Path

import numpy as np
import pytest
from tokenizers import Tokenizer, decoders, models

from benchmarks.python_reference import reference_pages
from peers.data.gather import DataFile
from peers.data.shards import batching, importing, megatron, writing
from peers.data.shards.journal import Journal
from peers.data.shards.manifest import verify_corpus
from peers.data.shards.megatron import MegatronShard
from peers.data.shards.pieces import TextFile
from peers.data.shards.vocabulary import read_vocabulary, train_vocabulary
from peers.models.locate import resolve
from swarm.errors import DataError
from tests.long import LAB
from tests.unit.peers.data.interruptions import DISK_FULL, pack_with_fault
from tests.unit.peers.data.packing import (
    OPEN_LICENCE,
    invoke_pack,
    pack_corpus,
    read_all_files,
    read_packed_texts,
    read_packed_tokens,
    write_text_rows,
    write_tokenizer,
)
from tests.unit.peers.data.policies import write_open_policy

TYPE_CODES = {"uint16": 8, "int32": 4, "int64": 5}
HEADER_BYTES = 34
TEXTS = [f"word {number} of {'some words ' * (number % 7)}text" for number in range(40)]
Document = Sequence[Sequence[int]]
"""The tokens of each of a document's sequences."""


def write_megatron(path: Path, documents: Sequence[Document], dtype: str = "uint16", mode: int | None = None) -> None:
    """Write the .bin file at `path` with its index, which is multimodal if the sequences have a `mode`."""
    sequences = list(chain.from_iterable(documents))
    lengths = np.array([len(sequence) for sequence in sequences], np.int32)
    offsets = (np.cumsum(lengths, dtype=np.int64) - lengths) * np.dtype(dtype).itemsize
    entries = np.array([0, *accumulate(map(len, documents))], np.int64)
    header = b"MMIDIDX\0\0" + struct.pack("<QBQQ", 1, TYPE_CODES[dtype], len(sequences), len(entries))
    modes = b"" if mode is None else bytes([mode]) * len(sequences)

    path.parent.mkdir(exist_ok=True)
    path.write_bytes(np.array(list(chain.from_iterable(sequences)), dtype).tobytes())
    path.with_suffix(".idx").write_bytes(header + lengths.tobytes() + offsets.tobytes() + entries.tobytes() + modes)


def tokenize(texts: Sequence[str], tokenizer: Path) -> list[Document]:
    """Return each text as one sequence, without special tokens."""
    text_tokenizer, _ = read_vocabulary(tokenizer)
    return [[text_tokenizer.encode(text)] for text in texts]


@pytest.fixture
def tokenizer(tmp_path: Path) -> Path:
    return write_tokenizer("bytes", tmp_path)


@pytest.mark.parametrize(
    ("family", "dtype", "has_special_tokens", "mode"),
    [("bytes", "uint16", True, None), ("llama", "int32", True, 0), ("llama", "int64", False, None)],
)
def test_shards_give_the_same_documents_as_their_text(
    family: str, dtype: str, has_special_tokens: bool, mode: int | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(importing, "PIECE_TOKENS", 7)
    monkeypatch.setattr(megatron, "_BLOCK_VALUES", 5)
    tokenizer = write_tokenizer(family, tmp_path)
    write_text_rows(tmp_path / "text/a.jsonl", [*TEXTS])
    pack_corpus(tmp_path / "text", tmp_path / "from-text", "--tokenizer", tokenizer, *OPEN_LICENCE)
    expected = read_packed_tokens(tmp_path / "from-text")
    documents = expected if has_special_tokens else [tokens[1:-1] for tokens in expected]
    in_sentences = [[tokens[:4], tokens[4:]] for tokens in documents]
    write_megatron(tmp_path / "shards/a.BIN", [[], *in_sentences], dtype, mode)
    (tmp_path / "shards/a.idx").rename(tmp_path / "shards/a.IDX")

    report = pack_corpus(tmp_path / "shards", tmp_path / "out", "--tokenizer", tokenizer, *OPEN_LICENCE)

    verify_corpus(tmp_path / "out")
    assert read_packed_tokens(tmp_path / "out") == expected
    assert report["left_out"] == []
    assert report["skipped_rows"] == 1
    assert ("had no end-of-document token" in report["stderr"]) != has_special_tokens
    assert re.search(r"a\.BIN reads '.*some words", report["stderr"])


def test_sequences_are_documents_if_the_index_lists_none(tmp_path: Path) -> None:
    write_megatron(tmp_path / "a.bin", [[[1, 2], [3]]])
    index = (tmp_path / "a.idx").read_bytes()
    (tmp_path / "a.idx").write_bytes(index[: HEADER_BYTES - 8] + struct.pack("<Q", 1) + index[HEADER_BYTES:-8])

    assert list(MegatronShard(tmp_path / "a.bin").documents()) == [(0, 2), (2, 3)]


def test_sequences_that_were_encoded_separately_pass_the_check(tokenizer: Path, tmp_path: Path) -> None:
    # In one text, the space at each sequence's end would merge with the next sequence's "wo".
    (sequence,) = tokenize(["words end in a "], tokenizer)[0]
    write_megatron(tmp_path / "data/a.bin", [[sequence] * 100])

    report = pack_corpus(tmp_path / "data", tmp_path / "out", "--tokenizer", tokenizer, *OPEN_LICENCE)

    assert "a.bin reads 'words end in a '" in report["stderr"]


def test_shards_beside_text_are_left_out_until_the_policy_names_them(tokenizer: Path, tmp_path: Path) -> None:
    data = tmp_path / "data"
    write_megatron(data / "a.bin", tokenize(TEXTS[:3], tokenizer))
    write_text_rows(data / "b.jsonl", [TEXTS[3]])

    report = pack_corpus(data, tmp_path / "text-only", "--tokenizer", tokenizer, *OPEN_LICENCE)
    write_open_policy(data, all='files = ["*.jsonl", "**/*.bin"]')
    pack_corpus(data, tmp_path / "both", "--tokenizer", tokenizer)

    assert report["documents"] == 1
    assert "leaves out 2 files (a.bin, a.idx): Megatron's tokens" in report["stderr"]
    assert read_packed_texts(tmp_path / "both") == TEXTS[:4]


def test_megatrons_cache_and_a_tokenizers_files_are_not_taken_for_text(tokenizer: Path, tmp_path: Path) -> None:
    data = tmp_path / "data"
    write_megatron(data / "a.bin", tokenize(TEXTS[:3], tokenizer))
    cache = data / "a/cache/GPTDataset_indices"
    cache.mkdir(parents=True)
    (cache / f"{'0f' * 16}-GPTDataset-train-description.txt").write_text('{"class": "GPTDataset"}')
    (data / "gpt2-merges.txt").write_text("w o")
    (data / "gpt2-vocab.json").write_text('{"w": 0}')

    pack_corpus(data, tmp_path / "out", "--tokenizer", tokenizer, *OPEN_LICENCE)

    assert read_packed_texts(tmp_path / "out") == TEXTS[:3]


def test_partitions_are_refused_beside_their_merged_copy(tokenizer: Path, tmp_path: Path) -> None:
    data = tmp_path / "data"
    for name, texts in (("web_0", TEXTS[:2]), ("web_1", TEXTS[2:5]), ("web", TEXTS[:5])):
        write_megatron(data / f"{name}_text_document.bin", tokenize(texts, tokenizer))

    refusal = invoke_pack(data, tmp_path / "out", "--tokenizer", tokenizer, *OPEN_LICENCE)
    for file in data.glob("web_text_document.*"):
        file.unlink()
    pack_corpus(data, tmp_path / "out", "--tokenizer", tokenizer, *OPEN_LICENCE)

    assert "web_text_document.bin is the merged copy of 2 files" in refusal.stderr
    assert read_packed_texts(tmp_path / "out") == TEXTS[:5]


def test_a_script_that_the_tokenizer_spells_in_bytes_passes_the_check(tmp_path: Path) -> None:
    tokens = [" ", *(f"<0x{byte:02X}>" for byte in range(256))]
    ids = {token: number for number, token in enumerate(tokens)}
    with_fallback = Tokenizer(models.BPE(ids, merges=[], byte_fallback=True))
    with_fallback.decoder = decoders.Sequence([decoders.ByteFallback(), decoders.Fuse()])
    with_fallback.add_special_tokens(["</s>"])
    folder = tmp_path / "tokenizer"
    folder.mkdir()
    with_fallback.save(str(folder / "tokenizer.json"))
    generator = random.Random(0)
    ethiopic = [chr(code) for code in range(0x1200, 0x1248)]
    text = " ".join("".join(generator.choices(ethiopic, k=5)) for _ in range(1000))
    write_megatron(tmp_path / "data/a.bin", tokenize([text], folder))

    pack_corpus(tmp_path / "data", tmp_path / "out", "--tokenizer", folder, *OPEN_LICENCE)

    assert read_packed_texts(tmp_path / "out") == [text]


def test_duplicates_and_copies_of_evaluation_data_are_dropped_across_text_and_tokens(
    tokenizer: Path, tmp_path: Path
) -> None:
    data = tmp_path / "data"
    write_megatron(data / "train-1.bin", tokenize([*TEXTS[:5], TEXTS[0]], tokenizer))
    write_text_rows(data / "train-2.jsonl", [*TEXTS[2:6]])
    write_megatron(data / "test-1.bin", tokenize([TEXTS[3]], tokenizer))
    write_text_rows(data / "test-2.jsonl", [TEXTS[4]])
    write_open_policy(data, train='files = ["train*.bin", "train*.jsonl"]', scored='files = ["test*"]')

    pack_corpus(data, tmp_path / "out", "--tokenizer", tokenizer, "--drop-duplicates")

    assert read_packed_texts(tmp_path / "out") == [*TEXTS[:3], TEXTS[5]]


def test_an_interrupted_import_resumes(tokenizer: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importing, "PIECE_TOKENS", 30)
    monkeypatch.setattr(batching, "_BATCH_BYTES", 500)
    monkeypatch.setattr(writing, "SHARD_TOKENS", 600)
    data = tmp_path / "data"
    write_megatron(data / "a.bin", tokenize(TEXTS[:10], tokenizer))
    write_megatron(data / "b.bin", tokenize(TEXTS[10:], tokenizer), "int32")
    options = ("--tokenizer", tokenizer, *OPEN_LICENCE)
    uninterrupted = pack_corpus(data, tmp_path / "whole", *options)
    assert pack_with_fault(data, tmp_path / "out", options, method=(Journal, "keep"), after_call=3, fault=DISK_FULL)

    resumed = pack_corpus(data, tmp_path / "out", *options)

    assert resumed["resumed_tokens"] > 600
    assert resumed["warnings"] == uninterrupted["warnings"]
    assert read_all_files(tmp_path / "out") == read_all_files(tmp_path / "whole")


def cut_off(path: Path, size_bytes: int) -> None:
    path.write_bytes(path.read_bytes()[:size_bytes])


FAULTS: dict[str, Callable[[Path], object]] = {
    "b.idx is cut off:": lambda data: cut_off(data / "b.idx", -3),
    "b.idx is cut off within its header": lambda data: cut_off(data / "b.idx", 4),
    "b.bin is cut off": lambda data: cut_off(data / "b.bin", -2),
    "b.bin has no index b.idx": lambda data: (data / "b.idx").unlink(),
    "b.idx has no b.bin": lambda data: (data / "b.bin").unlink(),
    "git lfs pull": lambda data: (data / "b.bin").write_text("version https://git-lfs.github.com/spec/v1\nsize 9\n"),
    "old format": lambda data: (data / "b.idx").write_bytes(b"TNTIDX\0\0" + bytes(50)),
    "not text, such as images": lambda data: write_megatron(data / "b.bin", [[[1, 2]]], mode=1),
    "it holds token 50,000": lambda data: write_megatron(data / "b.bin", [[[1] * 9000 + [50_000]]]),
    "it holds token -100": lambda data: write_megatron(data / "b.bin", [[[1, -100]]], "int32"),
    "only special tokens": lambda data: write_megatron(data / "b.bin", [[[258] * 100]]),
}


@pytest.mark.parametrize("message", FAULTS)
def test_a_faulty_shard_is_refused_with_its_cause(message: str, tokenizer: Path, tmp_path: Path) -> None:
    data = tmp_path / "data"
    for name in ("a.bin", "b.bin"):
        write_megatron(data / name, tokenize(TEXTS, tokenizer))
    FAULTS[message](data)

    result = invoke_pack(data, tmp_path / "out", "--tokenizer", tokenizer, *OPEN_LICENCE)

    assert message in result.stderr
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("typed", ["a.0", "a.0.BIN", "a.0.idx"])
def test_naming_a_single_shard_points_to_its_folder(typed: str, tmp_path: Path) -> None:
    write_megatron(tmp_path / "a.0.BIN", [[[1, 2]]])

    assert "give the folder that holds it" in invoke_pack(tmp_path / typed, tmp_path / "out").stderr


def assert_only_own_tokenizer_is_accepted(texts: Sequence[str], own: Path, other: Path, folder: Path) -> None:
    """Check this for shards whose tokens are all within the other tokenizer's range."""
    other_size = read_vocabulary(other)[0].size
    in_range = [document for document in tokenize(texts, own) if max(document[0]) < other_size]
    write_megatron(folder / "a.bin", in_range)
    out = folder.with_suffix(".packed")

    assert "give --tokenizer MODEL" in invoke_pack(folder, out, *OPEN_LICENCE).stderr
    assert "another tokenizer, or is damaged: this one reads" in invoke_pack(folder, out, "--tokenizer", other).stderr
    assert pack_corpus(folder, out, "--tokenizer", own)["documents"] == len(in_range)


def paragraphs(first_page: int) -> list[str]:
    """Return the paragraphs of ten pages of Python's reference."""
    text = "\n\n".join(reference_pages()[first_page : first_page + 10])
    return [paragraph for paragraph in text.split("\n\n") if paragraph.strip()]


def test_another_tokenizer_of_the_same_size_is_refused(tmp_path: Path) -> None:
    for name, first_page in (("own", 0), ("other", 10)):
        write_text_rows(tmp_path / name / "a.jsonl", [*paragraphs(first_page)])
        text = TextFile.on_disk(DataFile(path=bytes(tmp_path / name / "a.jsonl")))
        train_vocabulary([text], tmp_path / name, size=1000)

    assert_only_own_tokenizer_is_accepted(paragraphs(0), tmp_path / "own", tmp_path / "other", tmp_path / "shards")


@LAB
def test_real_tokenizers_are_told_apart(tmp_path: Path) -> None:
    pythia = resolve(Path("EleutherAI/pythia-14m"), weights=False).folder
    smol = resolve(Path("HuggingFaceTB/SmolLM2-135M-Instruct"), weights=False).folder

    assert_only_own_tokenizer_is_accepted(paragraphs(0), pythia, smol, tmp_path / "pythia")
    assert_only_own_tokenizer_is_accepted(paragraphs(0), smol, pythia, tmp_path / "smol")


def test_a_base_models_end_token_is_replaced(tokenizer: Path, tmp_path: Path) -> None:
    (tokenizer / "tokenizer_config.json").write_text(json.dumps({"eos_token": "<s>"}))
    write_megatron(tmp_path / "data/a.bin", [[[70, 71, 259]]])

    report = pack_corpus(tmp_path / "data", tmp_path / "out", "--tokenizer", tokenizer, *OPEN_LICENCE)

    assert read_packed_tokens(tmp_path / "out") == [[70, 71, 258]]
    assert "was replaced by the tokenizer's own: 1 in a.bin" in report["stderr"]
    assert "too little text to check the tokenizer" in report["stderr"]


def damage(index: bytes, rng: random.Random) -> bytes:
    """Return an index with a few bytes changed, removed or inserted."""
    damaged = bytearray(index)
    for _ in range(rng.randint(1, 3)):
        offset = rng.randrange(len(damaged) + 1)
        new_bytes = rng.choice([b"", b"\0", b"\1", b"\xff", b"\xff" * 8, b"\x7f" * 4, rng.randbytes(1)])
        replaced = rng.choice([len(new_bytes)] * 8 + [0, len(damaged)])
        damaged[offset : offset + replaced] = new_bytes
    return bytes(damaged)


def test_a_damaged_index_is_refused_or_still_divides_all_tokens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(megatron, "_BLOCK_VALUES", 3)
    rng = random.Random(0)
    refused = 0
    for _ in range(1000):
        documents = [[[1] * rng.randrange(4) for _ in range(rng.randrange(3))] for _ in range(rng.randrange(6))]
        write_megatron(tmp_path / "a.bin", documents, rng.choice(list(TYPE_CODES)), rng.choice([None, 0]))
        (tmp_path / "a.idx").write_bytes(damage((tmp_path / "a.idx").read_bytes(), rng))
        try:
            shard = MegatronShard(tmp_path / "a.bin")
            shard.sequence_starts(0, shard.tokens)
            spans = list(shard.documents())
        except DataError:
            refused += 1
            continue
        assert [token for start, end in spans for token in range(start, end)] == list(range(shard.tokens))

    assert 500 < refused < 950
