"""A peer's held-out sample stays the same when its text grows, is in no batch, and disappears with its text.

Every word of the generated text is unique, so a word shows where its text has gone.
"""

import json
import random
import re
import shutil
from itertools import count, product
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import pytest
from numpy.typing import NDArray
from tokenizers import Tokenizer, decoders, models

from peers.data.masks import ids_of
from peers.data.shards import own, pieces, writing
from peers.data.shards.encoding import ByteEncoding, Encoding, TokenizerEncoding
from peers.data.shards.manifest import read_manifest
from peers.data.shards.pinned import NO_PINS, PINS_NAME, Pins, decode_tokens, read_pins
from peers.data.shards.sample import held_out_samples
from peers.data.shards.sampler import PackedSampler
from peers.data.shards.vocabulary import read_vocabulary
from swarm.errors import DataError
from tests.long import lab_after
from tests.unit.peers.data.own_text import PRIVATE_TEXT_POLICY, make_trainer_data
from tests.unit.peers.data.packing import pack_corpus, read_all_files

LENGTH = 64
WORD = re.compile(r"w(\d{5})x\1")
"""A word has its number twice, so that the halves of two words do not make a third."""
FILES = {"book": "m.txt", "chat": "m.jsonl", "rows": "m.jsonl"}
VARIANTS_AND_SEEDS = [("bytes", 0), ("tokenizer", 0), ("many shards", 1)]
VARIANTS_AND_SEEDS += [
    case for case in product(["bytes", "tokenizer", "many shards"], range(20)) if case not in VARIANTS_AND_SEEDS
]


class Member:
    """A data folder with a subfolder for each data set, and its peer's packed copy."""

    def __init__(self, folder: Path, seed: int = 0, datasets: tuple[str, ...] = tuple(FILES)) -> None:
        self.data = folder / "data"
        self.state = folder / "state"
        self.copy = folder / "state.packed/text"
        self.datasets = datasets
        self.encoding: Encoding = ByteEncoding()
        self.random = random.Random(seed)
        self.remarks: list[str] = []
        self._numbers = count()
        for dataset in datasets:
            (self.data / dataset).mkdir(parents=True)
            self.file(dataset).write_text(self.make_lines(dataset, 150 if dataset == "chat" else 400))
        self.write_policy({dataset: dataset for dataset in datasets})

    def file(self, dataset: str) -> Path:
        return self.data / dataset / FILES[dataset]

    def write_policy(self, names_by_folder: dict[str, str]) -> None:
        version, table = PRIVATE_TEXT_POLICY.split("\n", 1)
        tables = [table.replace("letters", name).replace("*.txt", f"{sub}/*") for sub, name in names_by_folder.items()]
        (self.data / "policy.toml").write_text("\n".join([version, *tables]))

    def make_lines(self, dataset: str, lines: int) -> str:
        return "".join(self._make_line(dataset) + "\n" for _ in range(lines))

    def _make_line(self, dataset: str) -> str:
        if dataset == "chat":
            return json.dumps({"instruction": self._make_sentence(1), "output": self._make_sentence(4)})
        sentence = self._make_sentence(10)
        return sentence if dataset == "book" else json.dumps({"text": sentence})

    def _make_sentence(self, max_words: int) -> str:
        numbers = [next(self._numbers) for _ in range(self.random.randint(1, max_words))]
        return " ".join(f"w{number:05}x{number:05}" for number in numbers) + "."

    def grow(self) -> None:
        """Add text to every data set, in one of the ways in which people do."""
        for dataset in self.datasets:
            path = self.file(dataset)
            old = path.read_text()
            new = self.make_lines(dataset, self.random.randint(1, 100))
            other = path.with_stem(self.random.choice("az") + str(next(self._numbers)))
            target, text = self.random.choice([(path, old + new), (path, new + old), (other, new), (other, old + new)])
            target.write_text(text)

    def pack(self, inherited: Pins = NO_PINS) -> int:
        """Pack as a starting peer does, and return the number of bytes read."""
        sizes: list[int] = []
        own.packed_text(
            make_trainer_data(self.data, self.state),
            own.create_copy_folder(self.state, self.data),
            self.encoding,
            tokenizer="",
            progress=sizes.append,
            warn=lambda _: None,
            tell_owner=self.remarks.extend,
            sequence_length=LENGTH,
            inherited=inherited,
        )
        return sum(sizes)

    def samples(self) -> dict[str, list[list[int]]]:
        return {sample.dataset: sample.tokens_HL.tolist() for sample in held_out_samples(self.copy, LENGTH)}

    def draw_epochs(self, epochs: int = 2) -> NDArray[np.int64]:
        shards = [self.copy / shard.name for shard in read_manifest(self.copy).shards]
        sequences = epochs * PackedSampler(shards, 1, LENGTH, seed=1).count
        return next(PackedSampler(shards, sequences, LENGTH, seed=1).batches())

    def words_in(self, sequences: Any) -> set[str]:
        texts = (self.encoding.decode(ids_of(np.array(sequence))) for sequence in sequences)
        return {word for text in texts for word in WORD.findall(text)}

    def leaked_words(self) -> set[str]:
        sampled = self.words_in(sequence for sample in self.samples().values() for sequence in sample)
        return sampled & self.words_in(self.draw_epochs())

    def pinned_words(self) -> set[str]:
        """Return the words in all files of pins on the disk."""
        samples = [sample for path in self.copy.parent.rglob(PINS_NAME) for sample in read_pins(path.parent).samples]
        passages = [passage for sample in samples for passage in sample.passages]
        return self.words_in(decode_tokens(passage.scored + passage.content) for passage in passages)


@pytest.fixture(scope="module")
def first_copy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The packed copy of the text that every new `Member` has."""
    member = Member(tmp_path_factory.mktemp("member"))
    member.pack()
    return member.copy


@pytest.fixture
def member(first_copy: Path, tmp_path: Path) -> Member:
    """A member whose text has been packed."""
    member = Member(tmp_path)
    shutil.copytree(first_copy.parent, member.copy.parent)
    return member


def make_merging_encoding(folder: Path) -> TokenizerEncoding:
    """Return an encoding with BOS in which a full stop merges with a line end, as in many real tokenizers."""
    ids = {token: number for number, token in enumerate([*"wx0123456789 .\n", ".\n", "00"])}
    tokenizer = Tokenizer(models.BPE(ids, merges=[(".", "\n"), ("0", "0")]))
    tokenizer.decoder = decoders.Fuse()
    tokenizer.add_special_tokens(["</s>", "<s>"])
    tokenizer.save(str(folder / "tokenizer.json"))
    return TokenizerEncoding(*read_vocabulary(folder), bos=tokenizer.token_to_id("<s>"))


def interrupt_packing(member: Member, step: str) -> None:
    def interrupt(*_: object) -> NoReturn:
        raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(own, step, interrupt)
        with pytest.raises(KeyboardInterrupt):
            member.pack()


@pytest.mark.parametrize(("variant", "seed"), lab_after(3, VARIANTS_AND_SEEDS))
def test_growing_text_keeps_its_sample_out_of_all_batches(
    variant: str, seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = Member(tmp_path, seed, ("book", "rows") if variant == "tokenizer" else tuple(FILES))
    if variant == "tokenizer":
        member.encoding = make_merging_encoding(tmp_path)
    if variant == "many shards":
        monkeypatch.setattr(writing, "SHARD_TOKENS", 14_000)
        monkeypatch.setattr(pieces, "PIECE_BYTES", 128)
    member.pack()
    samples = member.samples()
    for_votes_and_builds = own.read_held_out_sequences(member.copy, LENGTH)
    assert all(member.words_in(sample) for sample in samples.values())

    for _ in range(3):
        member.grow()
        member.pack()

        assert member.samples() == samples
        assert np.array_equal(own.read_held_out_sequences(member.copy, LENGTH), for_votes_and_builds)
        assert not member.leaked_words()


def test_a_passage_is_found_across_the_end_of_a_shard(member: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    samples = member.samples()
    text = member.file("book").read_text()
    monkeypatch.setattr(writing, "SHARD_TOKENS", len(text) - 2 * LENGTH + 1)
    monkeypatch.setattr(pieces, "PIECE_BYTES", 32)
    member.file("book").write_text(text + member.make_lines("book", 20))

    member.pack()

    assert {"shard-0-000000", "shard-0-000001"} <= read_pins(member.copy).skipped.keys()
    assert member.samples() == samples
    assert not member.leaked_words()


def test_added_conversations_are_all_trained_on(member: Member) -> None:
    added = member.make_lines("chat", 60)
    (member.data / "chat/z.jsonl").write_text(added)

    member.pack()

    prompts = " ".join(json.loads(line)["instruction"] for line in added.splitlines())
    assert set(WORD.findall(prompts)) <= member.words_in(member.draw_epochs())


def test_an_unchanged_copy_without_pins_keeps_its_split_and_is_not_packed_again(member: Member) -> None:
    (member.copy / PINS_NAME).unlink()
    samples = member.samples()
    batches = member.draw_epochs()
    held_out = own.read_held_out_sequences(member.copy, LENGTH)

    assert member.pack() == 0

    assert (member.copy / PINS_NAME).stat().st_mode & 0o077 == 0
    assert member.samples() == samples
    assert np.array_equal(member.draw_epochs(), batches)
    assert np.array_equal(own.read_held_out_sequences(member.copy, LENGTH), held_out)


def test_an_outdated_copy_without_pins_passes_its_sample_on(member: Member) -> None:
    (member.copy / PINS_NAME).unlink()
    samples = member.samples()
    member.grow()

    member.pack()

    assert member.samples() == samples
    assert not member.leaked_words()


def test_another_copy_can_inherit_samples(member: Member, tmp_path: Path) -> None:
    build = Member(tmp_path / "build")
    build.grow()
    build.pack()
    inherited = own.export_samples(member.copy, {"book", "chat"})

    build.pack(inherited)

    assert [sample.dataset for sample in inherited.samples] == ["book", "chat"]
    assert build.samples()["book"] == member.samples()["book"]
    assert build.samples()["chat"] == member.samples()["chat"]
    assert not build.leaked_words()
    assert build.pack(inherited) == 0


def test_a_sample_follows_its_text_to_another_name(member: Member) -> None:
    samples = member.samples()
    member.write_policy({"book": "rows", "rows": "archive", "chat": "chat"})
    member.grow()

    member.pack()

    assert member.samples() == {"rows": samples["book"], "archive": samples["rows"], "chat": samples["chat"]}
    assert not member.leaked_words()


def test_a_copy_in_another_data_set_is_not_trained_on(member: Member) -> None:
    samples = member.samples()
    (member.data / "book/copy.jsonl").write_text(member.file("chat").read_text())
    (member.data / "chat/copy.txt").write_text(member.file("book").read_text() + member.make_lines("book", 20))

    member.pack()

    assert member.samples() == samples
    assert not member.leaked_words()


@pytest.mark.parametrize("dataset", FILES)
def test_removed_text_leaves_the_sample_and_the_disk(member: Member, dataset: str) -> None:
    before = member.samples()
    words = member.words_in(before.pop(dataset))
    removed = max(words)
    path = member.file(dataset)
    path.write_text(path.read_text().replace(f"w{removed}x{removed}", "redacted"))
    trained_before = member.words_in(member.draw_epochs())

    member.pack()

    after = member.samples()
    remaining = member.words_in(after.pop(dataset))
    assert remaining
    assert not remaining & trained_before
    assert removed not in member.pinned_words()
    assert after == before
    assert not member.leaked_words()
    assert f"data set {dataset} was changed or removed" in member.remarks[-1]


def test_replaced_text_gets_a_new_sample_with_a_warning(member: Member) -> None:
    words = member.words_in(member.samples()["book"])
    member.file("book").write_text(member.make_lines("book", 200))

    member.pack()

    assert member.samples()["book"]
    assert not words & member.pinned_words()
    assert not member.leaked_words()
    assert "earlier rounds may have trained on" in member.remarks[-1]


@pytest.mark.parametrize("interrupted_step", [None, "sync_folder", "write_shards"])
def test_a_withdrawal_erases_only_its_own_sample(member: Member, interrupted_step: str | None) -> None:
    samples = member.samples()
    withdrawn = member.words_in(samples.pop("rows"))
    member.grow()
    if interrupted_step:
        interrupt_packing(member, interrupted_step)

    assert own.erase(member.state, "rows") == (member.copy.parent,)

    assert [path.name for path in member.copy.parent.iterdir()] == [PINS_NAME]
    assert not withdrawn & member.pinned_words()
    assert own.erase(member.state, "rows") == ()
    for path in (member.data / "rows").iterdir():
        path.unlink()
    member.write_policy({"book": "book", "chat": "chat"})
    member.pack()
    assert member.samples() == samples


def test_withdrawing_every_data_set_leaves_nothing(member: Member) -> None:
    for dataset in FILES:
        own.erase(member.state, dataset)

    assert not member.copy.parent.exists()


@pytest.mark.parametrize("step", ["sync_folder", "write_shards", "write_pins"])
def test_interrupted_packing_loses_no_sample(member: Member, step: str) -> None:
    samples = member.samples()
    member.grow()
    interrupt_packing(member, step)
    assert own.find_copy(member.state) is None

    member.pack()

    assert member.samples() == samples
    assert not member.leaked_words()
    assert list(member.copy.parent.iterdir()) == [member.copy]


def test_damaged_pins_are_refused_until_the_peer_packs_again(member: Member) -> None:
    (member.copy / PINS_NAME).write_text("{")

    with pytest.raises(DataError, match="start the peer again"):
        member.draw_epochs()

    assert member.pack() > 0
    assert not member.leaked_words()


def test_repetitive_text_is_not_skipped_altogether(tmp_path: Path) -> None:
    member = Member(tmp_path, datasets=("book",))
    member.file("book").write_text("all work and no play\n" * 2000)
    member.pack()
    samples = member.samples()
    sequences = len(member.draw_epochs())
    member.file("book").write_text("all work and no play\n" * 2100)

    member.pack()

    assert member.samples() == samples
    assert len(member.draw_epochs()) >= sequences


def test_a_short_data_set_has_no_sample_until_it_has_grown(member: Member) -> None:
    member.file("book").write_text("Dear Ada")
    member.pack()
    assert held_out_samples(member.copy, LENGTH)[0].tokens_HL.shape == (0, LENGTH + 1)

    (member.data / "book/z.txt").write_text(member.make_lines("book", 200))
    member.pack()

    assert member.samples()["book"]
    assert "earlier rounds may have trained on" in member.remarks[-1]

    member.grow()
    member.pack()
    assert [sample.dataset for sample in read_pins(member.copy).samples if sample.may_be_trained_on] == ["book"]


def test_a_packed_corpus_has_samples_and_is_only_read(tmp_path: Path) -> None:
    corpus = tmp_path / "corpus"
    pack_corpus(Member(tmp_path, datasets=("book", "rows")).data, corpus, "--vocabulary", 257)
    files = read_all_files(corpus)

    samples = held_out_samples(corpus, length=2)

    described = [(sample.dataset, sample.language, sample.tokens_HL.shape) for sample in samples]
    assert described == [("book", "de", (64, 3)), ("rows", "de", (64, 3))]
    assert read_all_files(corpus) == files
