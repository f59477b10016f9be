"""`tapestry corpus pack` resumes after an interruption, and then writes the same bytes as without one.

The command tokenizes text into files called *shards*. For `--out out` it works in the folder `.out.new`, where
`Journal.keep` saves its progress after every batch of text. It begins anew if text that it has packed has changed.
"""

import json
import os
import random
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from pathlib import Path

import msgspec
import pytest

from peers.cli.corpus import progress
from peers.cli.long_work import ProgressReporter
from peers.data.shards import batching, pieces, vocabulary, writing
from peers.data.shards.journal import Journal
from peers.data.shards.layout import ShardWriter
from peers.data.shards.position import PackPosition
from peers.data.tokenizer import tokenizer_digest_of
from peers.machine.scratch import locked
from swarm.clock import pause_s
from tests.long import LONG
from tests.unit.peers.data.interruptions import DISK_FULL, pack_with_fault
from tests.unit.peers.data.packing import invoke_pack, pack_corpus, read_all_files, write_text_rows, write_tokenizer
from tests.unit.peers.data.policies import write_open_policy

PACK_AND_SIGNAL_SCRIPT = """
import os
from peers.cli import main
from peers.data.shards import batching, journal, pieces, writing

pieces.PIECE_BYTES = 100
batching._BATCH_BYTES = 500
writing.SHARD_TOKENS = 1000
signal_number = int(os.environ["SIGNAL_NUMBER"])
save_progress = journal.Journal.keep

def signal_or_save_progress(self, position):
    if signal_number and position.tokens > 1500:
        os.kill(os.getpid(), signal_number)
    save_progress(self, position)

journal.Journal.keep = signal_or_save_progress
main()
"""
"""Runs `tapestry`, which sends itself a signal once it has packed 1,500 tokens."""


@pytest.fixture
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with 4 kB of text in two data sets. Batches and shards are so small that it fills several."""
    monkeypatch.setattr(pieces, "PIECE_BYTES", 100)
    monkeypatch.setattr(batching, "_BATCH_BYTES", 500)
    monkeypatch.setattr(writing, "SHARD_TOKENS", 1000)
    rng = random.Random(1)

    def draw_words(word_count: int) -> str:
        return " ".join("".join(rng.choices("abcdeé", k=4)) for _ in range(word_count))

    folder = tmp_path / "text"
    write_text_rows(folder / "a1.jsonl", [None] + [draw_words(8) for _ in range(25)])
    (folder / "a2.txt").write_text(f"{draw_words(200)}</s>{draw_words(100)}")
    write_text_rows(folder / "b1.jsonl", [draw_words(8) for _ in range(25)])
    write_open_policy(folder, a='files = ["a*"]', b='files = ["b*"]')
    return folder


def pack_until_ctrl_c(data: Path, out: Path, options: Sequence[object], *, batches: int) -> None:
    """Begin to pack, and press Ctrl+C once this many batches are saved."""
    assert pack_with_fault(data, out, options, method=(Journal, "keep"), after_call=batches, fault=KeyboardInterrupt())


def edit_keeping_size_and_time(path: Path) -> None:
    before = path.stat()
    path.write_bytes(path.read_bytes().replace(b"ab", b"ba"))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@LONG
@pytest.mark.parametrize(
    ("method", "fault"),
    [
        pytest.param((ShardWriter, "extend"), DISK_FULL, id="disk full within a shard"),
        pytest.param((ShardWriter, "close"), DISK_FULL, id="disk full at a shard's end"),
        pytest.param((Journal, "keep"), KeyboardInterrupt(), id="Ctrl+C after saving"),
    ],
)
def test_packing_resumes_from_any_point_of_interruption(
    method: tuple[type, str], fault: BaseException, data: Path, tmp_path: Path
) -> None:
    options = ("--tokenizer", write_tokenizer("llama", tmp_path), "--tokens", 3700)
    out = tmp_path / "out"
    uninterrupted = pack_corpus(data, tmp_path / "whole", *options)
    resumed_tokens: list[int] = []

    # Interrupt at every second call, until the command finishes before that call.
    for call in count(start=2, step=2):
        stderr = pack_with_fault(data, out, options, method=method, after_call=call, fault=fault)
        if not stderr:
            break
        assert "the same command resumes" in stderr
        assert not out.exists()

        resumed = pack_corpus(data, out, *options)

        assert read_all_files(out) == read_all_files(tmp_path / "whole")
        assert not (tmp_path / ".out.new").exists()
        for key in ("warnings", "lost_share", "separators", "skipped_rows"):
            assert resumed[key] == uninterrupted[key]
        resumed_tokens.append(resumed["resumed_tokens"])
        shutil.rmtree(out)

    # The later the interruption, the more work is kept, and in the end more than half of it.
    assert len(resumed_tokens) >= 2
    assert resumed_tokens == sorted(resumed_tokens)
    assert resumed_tokens[0] > 0
    assert resumed_tokens[-1] > 2000


CHANGES_THAT_FORCE_A_NEW_START: dict[str, Callable[[Path], object]] = {
    "packed file edited": lambda root: edit_keeping_size_and_time(root / "text/a1.jsonl"),
    "earlier file added": lambda root: (root / "text/a0.txt").write_text("new"),
    "packed file deleted": lambda root: (root / "text/a1.jsonl").unlink(),
    "other tokenizer": lambda root: (root / "tokenizer-bytes/tokenizer_config.json").write_text('{"eos_token":"<s>"}'),
    "shard damaged": lambda root: (root / ".out.new/corpus/shard-0-000000.tokens.bin").write_bytes(b"torn"),
    "journal damaged": lambda root: (root / ".out.new/journal.json").write_text("{"),
}


def change_licence(root: Path) -> None:
    policy = root / "text/policy.toml"
    policy.write_text(policy.read_text().replace("CC0-1.0", "MIT"))


CHANGES_THAT_ALLOW_RESUMING: dict[str, Callable[[Path], object]] = {
    "half-packed file edited": lambda root: edit_keeping_size_and_time(root / "text/a2.txt"),
    "later file deleted": lambda root: (root / "text/b1.jsonl").unlink(),
    "other licence": change_licence,
    "log damaged": lambda root: (root / ".out.new/finished.jsonl").write_text("{}\n" * 1000),
}
CHANGES = CHANGES_THAT_FORCE_A_NEW_START | CHANGES_THAT_ALLOW_RESUMING


@pytest.mark.parametrize("change", CHANGES)
def test_changed_input_is_noticed(change: str, data: Path, tmp_path: Path) -> None:
    options = ("--tokenizer", write_tokenizer("bytes", tmp_path))
    pack_until_ctrl_c(data, tmp_path / "out", options, batches=5)  # this stops within a2.txt
    CHANGES[change](tmp_path)

    report = pack_corpus(data, tmp_path / "out", *options)

    if change in CHANGES_THAT_ALLOW_RESUMING:
        assert report["resumed_tokens"] > 0
        assert "packing begins anew" not in report["stderr"]
    else:
        assert report["resumed_tokens"] == 0
        assert "packing begins anew" in report["stderr"]
    pack_corpus(data, tmp_path / "whole", *options)
    assert read_all_files(tmp_path / "out") == read_all_files(tmp_path / "whole")


def keep_as_release_0_11(journal: Journal, position: PackPosition) -> None:
    """Store a position as the releases without a log did, with all of its lists."""
    entry = {"mark": position, "read": journal._input_digest(position)}
    content = {"tokenizer": tokenizer_digest_of(journal.corpus / "tokenizer"), "kept": [entry]}
    journal.corpus.with_name("journal.json").write_bytes(msgspec.json.encode(content))


def test_packing_that_a_release_began_resumes_twice(data: Path, tmp_path: Path) -> None:
    options = ("--tokenizer", write_tokenizer("bytes", tmp_path))
    uninterrupted = pack_corpus(data, tmp_path / "whole", *options)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Journal, "keep", keep_as_release_0_11)
        pack_until_ctrl_c(data, tmp_path / "out", options, batches=5)
    pack_until_ctrl_c(data, tmp_path / "out", options, batches=1)

    resumed = pack_corpus(data, tmp_path / "out", *options)

    assert resumed["resumed_tokens"] > 2000  # more than one batch could give
    assert resumed["warnings"] == uninterrupted["warnings"]
    assert read_all_files(tmp_path / "out") == read_all_files(tmp_path / "whole")


def test_a_kill_at_any_byte_of_the_log_keeps_the_stored_position(
    data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = ("--tokenizer", write_tokenizer("bytes", tmp_path))
    journal_file = tmp_path / ".out.new/journal.json"
    log_file = tmp_path / ".out.new/finished.jsonl"
    stored: list[tuple[Journal, PackPosition, bytes, bytes]] = []
    keep = Journal.keep

    def keep_until_second_shard(journal: Journal, position: PackPosition) -> None:
        keep(journal, position)
        if position.shards:
            stored.append((journal, position, journal_file.read_bytes(), log_file.read_bytes()))
        if len(position.shards) == 2:
            raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(Journal, "keep", keep_until_second_shard)
        invoke_pack(data, tmp_path / "out", *options)
    (journal, position, content, short_log), (_, _, _, long_log) = stored[-2:]
    assert len(short_log) < len(long_log)
    monkeypatch.setattr(os, "fsync", lambda _: None)  # only to save time

    for size in range(len(short_log), len(long_log) + 1):
        journal_file.write_bytes(content)
        log_file.write_bytes(long_log[:size])
        assert journal.resume() == position

    assert pack_corpus(data, tmp_path / "out", *options)["resumed_tokens"] == position.tokens


def test_the_journal_does_not_grow_with_the_shards(data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writing, "SHARD_TOKENS", 100)
    pack_until_ctrl_c(data, tmp_path / "out", ("--tokenizer", write_tokenizer("bytes", tmp_path)), batches=8)

    assert (tmp_path / ".out.new/journal.json").stat().st_size < 1000
    logged_shards = (tmp_path / ".out.new/finished.jsonl").read_text().count('"digest"')
    assert 15 < logged_shards <= len(list(tmp_path.glob(".out.new/corpus/*.bin")))


def test_a_broken_row_costs_only_its_own_file(data: Path, tmp_path: Path) -> None:
    options = ("--tokenizer", write_tokenizer("bytes", tmp_path))
    last_file = data / "b1.jsonl"
    intact = last_file.read_bytes()
    last_file.write_bytes(intact + b"{broken\n")
    assert "b1.jsonl, line 26" in invoke_pack(data, tmp_path / "out", *options).stderr

    last_file.write_bytes(intact)
    report = pack_corpus(data, tmp_path / "out", *options)

    first_data_set = report["sources"][0]
    assert report["resumed_tokens"] == first_data_set["tokens"]


@pytest.mark.parametrize("is_changed", [False, True], ids=["same text", "changed text"])
def test_a_trained_tokenizer_is_kept_until_any_file_changes(is_changed: bool, data: Path, tmp_path: Path) -> None:
    options = ("--vocabulary", 300)
    pack_until_ctrl_c(data, tmp_path / "out", options, batches=1)
    if is_changed:
        edit_keeping_size_and_time(data / "b1.jsonl")

    report = pack_corpus(data, tmp_path / "out", *options)

    trains_again = "training a tokenizer" in report["stderr"]
    assert trains_again == is_changed


def test_a_trained_tokenizer_names_the_inputs_that_generate_takes(data: Path, tmp_path: Path) -> None:
    pack_corpus(data, tmp_path / "out", "--vocabulary", 300)

    (config,) = (tmp_path / "out").rglob("tokenizer_config.json")
    assert json.loads(config.read_text())["model_input_names"] == ["input_ids", "attention_mask"]


def test_two_commands_do_not_write_one_corpus(data: Path, tmp_path: Path) -> None:
    with locked(tmp_path / ".out.new", refusal=""):
        result = invoke_pack(data, tmp_path / "out")

    assert "another `tapestry corpus pack` is writing" in result.stderr


def delay(function: Callable[..., object], *, delay_s: float) -> Callable[..., object]:
    def delayed(*args: object) -> object:
        pause_s(delay_s)
        return function(*args)

    return delayed


def test_progress_is_shown_without_a_terminal(data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Report at once and often, and slow the work down, so that there are reports of both of its phases.
    monkeypatch.setattr(progress, "ProgressReporter", partial(ProgressReporter, quiet_s=0.0))
    monkeypatch.setattr(progress, "LINE_EVERY_S", 0.005)
    monkeypatch.setattr(vocabulary, "_train", delay(vocabulary._train, delay_s=0.5))
    monkeypatch.setattr(Journal, "keep", delay(Journal.keep, delay_s=0.05))

    stderr = pack_corpus(data, tmp_path / "out", "--vocabulary", 300)["stderr"]

    assert "training a tokenizer on 4.0 kB, for " in stderr
    assert " kB read, " in stderr
    assert "%\n" in stderr
    assert "\x1b" not in stderr  # no escape sequences


def pack_in_child(data: Path, out: Path, *, cores: int, signal_number: int = 0) -> subprocess.CompletedProcess[str]:
    argv = [sys.executable, "-c", PACK_AND_SIGNAL_SCRIPT, "corpus", "pack", data, "--out", out, "--vocabulary", "270"]
    environment = os.environ | {"RAYON_NUM_THREADS": str(cores), "SIGNAL_NUMBER": str(int(signal_number))}
    return subprocess.run(argv, env=environment, capture_output=True, text=True, check=False)


@LONG
def test_real_signals_and_any_number_of_cores_give_the_same_bytes(data: Path, tmp_path: Path) -> None:
    pack_corpus(data, tmp_path / "whole", "--vocabulary", 270)  # on all cores of this machine

    killed = pack_in_child(data, tmp_path / "out", cores=1, signal_number=signal.SIGKILL)
    terminated = pack_in_child(data, tmp_path / "out", cores=4, signal_number=signal.SIGTERM)
    finished = pack_in_child(data, tmp_path / "out", cores=3)

    assert killed.returncode == -signal.SIGKILL
    assert "the same command resumes" in terminated.stderr
    assert "resuming after 1," in finished.stderr  # between 1,000 and 1,999 tokens
    assert read_all_files(tmp_path / "out") == read_all_files(tmp_path / "whole")
