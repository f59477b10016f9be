"""`tapestry corpus pack` resumes after an interruption, and writes the same bytes."""

import json
import os
import random
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from peers.cli.corpus import progress
from peers.cli.long_work import ProgressReporter
from peers.data.shards import pieces, vocabulary, writing
from peers.data.shards.journal import Journal
from peers.data.shards.layout import ShardWriter
from peers.machine.scratch import locked
from swarm.clock import pause_s
from tests.long import LONG
from tests.unit.peers.data.interruptions import FULL, interrupted
from tests.unit.peers.data.packing import invoke_pack, pack_corpus, read_all_files, write_text_rows, write_tokenizer

POLICY = "version = 2\n" + "".join(
    f'[[dataset]]\nname = "{name}"\nfiles = ["{name}*"]\nlabel = "open"\nresidency = "DE"\nlicence = "CC0-1.0"\n'
    'language = "de"\nuses = ["shared-base"]\n'
    for name in "ab"
)
_KILLED = """
import os, sys
from peers.cli import main
from peers.data.shards import batching, journal, pieces, writing
pieces.PIECE_BYTES, batching._BATCH_BYTES, writing.SHARD_TOKENS, keep = 100, 500, 1000, journal.Journal.keep
def keep_or_die(self, mark):
    if mark.tokens > 1500 and (number := int(os.environ["END_BY"])):
        os.kill(os.getpid(), number)
    keep(self, mark)
journal.Journal.keep = keep_or_die
main()
"""


@pytest.fixture
def text(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(pieces, "PIECE_BYTES", 100)
    monkeypatch.setattr("peers.data.shards.batching._BATCH_BYTES", 500)
    monkeypatch.setattr(writing, "SHARD_TOKENS", 1000)
    draw = random.Random(1)
    folder = tmp_path / "text"

    def words(number: int) -> str:
        return " ".join("".join(draw.choices("abcdeé", k=4)) for _ in range(number))

    write_text_rows(folder / "a1.jsonl", [None, *(words(8) for _ in range(25))])
    (folder / "a2.txt").write_text(f"{words(200)}</s>{words(100)}")
    write_text_rows(folder / "b1.jsonl", [words(8) for _ in range(25)])
    (folder / "policy.toml").write_text(POLICY)
    return folder


@LONG
@pytest.mark.parametrize(
    ("owner", "name", "fault"),
    [(ShardWriter, "extend", FULL), (ShardWriter, "close", FULL), (Journal, "keep", KeyboardInterrupt())],
)
def test_packing_resumes_from_any_point_of_interruption(
    owner: object, name: str, fault: BaseException, text: Path, tmp_path: Path
) -> None:
    given = ("--tokenizer", write_tokenizer("llama", tmp_path), "--tokens", 3700)
    out = tmp_path / "out"
    whole = pack_corpus(text, tmp_path / "whole", *given)
    resumed: list[int] = []
    for call in count(2, 2):
        if not (said := interrupted(owner, name, call, fault, text, out, *given)):
            break
        assert "the same command resumes" in said
        assert not out.exists()
        again = pack_corpus(text, out, *given)
        assert read_all_files(out) == read_all_files(tmp_path / "whole")
        assert not (tmp_path / ".out.new").exists()
        assert all(again[key] == whole[key] for key in ("warnings", "lost_share", "separators", "skipped_rows"))
        resumed.append(again["resumed_tokens"])
        shutil.rmtree(out)
    assert len(resumed) >= 2
    assert resumed == sorted(resumed)
    assert resumed[0] > 0
    assert resumed[-1] > 2000


def _same_size_and_time(path: Path) -> None:
    before = path.stat()
    path.write_bytes(path.read_bytes().replace(b"ab", b"ba"))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize(
    ("change", "goes_on"),
    [
        (lambda text: _same_size_and_time(text / "a1.jsonl"), False),
        (lambda text: (text / "a0.txt").write_text("new"), False),
        (lambda text: (text / "a1.jsonl").unlink(), False),
        (lambda text: (text.parent / "tokenizer-bytes/tokenizer_config.json").write_text('{"eos_token":"<s>"}'), False),
        (lambda text: (text.parent / ".out.new/corpus/shard-0-000000.tokens.bin").write_bytes(b"torn"), False),
        (lambda text: (text.parent / ".out.new/journal.json").write_text("{"), False),
        (lambda text: _same_size_and_time(text / "a2.txt"), True),
        (lambda text: (text / "b1.jsonl").unlink(), True),
        (lambda text: (text / "policy.toml").write_text(POLICY.replace("CC0-1.0", "MIT")), True),
    ],
)
def test_changed_input_is_noticed(change: Callable[[Path], object], goes_on: bool, text: Path, tmp_path: Path) -> None:
    given = ("--tokenizer", write_tokenizer("bytes", tmp_path))
    assert interrupted(Journal, "keep", 5, KeyboardInterrupt(), text, tmp_path / "out", *given)
    change(text)
    again = pack_corpus(text, tmp_path / "out", *given)
    assert (again["resumed_tokens"] > 0, "packing begins anew" not in again["said"]) == (goes_on, goes_on)
    pack_corpus(text, tmp_path / "whole", *given)
    assert read_all_files(tmp_path / "out") == read_all_files(tmp_path / "whole")


def test_a_broken_row_costs_only_its_own_file(text: Path, tmp_path: Path) -> None:
    given = ("--tokenizer", write_tokenizer("bytes", tmp_path))
    good = (text / "b1.jsonl").read_bytes()
    (text / "b1.jsonl").write_bytes(good + b"{broken\n")
    assert "b1.jsonl, line 26" in invoke_pack(text, tmp_path / "out", *given).stderr
    (text / "b1.jsonl").write_bytes(good)
    again = pack_corpus(text, tmp_path / "out", *given)
    assert again["resumed_tokens"] == again["sources"][0]["tokens"]


def test_a_trained_tokenizer_is_kept_until_any_file_changes(text: Path, tmp_path: Path) -> None:
    for out, trains in ((tmp_path / "same", False), (tmp_path / "changed", True)):
        assert interrupted(Journal, "keep", 1, KeyboardInterrupt(), text, out, "--vocabulary", 300)
        if trains:
            _same_size_and_time(text / "b1.jsonl")
        assert ("training a tokenizer" in pack_corpus(text, out, "--vocabulary", 300)["said"]) == trains


def test_a_trained_tokenizer_names_the_inputs_that_generate_takes(text: Path, tmp_path: Path) -> None:
    pack_corpus(text, tmp_path / "out", "--vocabulary", 300)
    (settings,) = (tmp_path / "out").rglob("tokenizer_config.json")
    assert json.loads(settings.read_text())["model_input_names"] == ["input_ids", "attention_mask"]


def test_two_commands_do_not_write_one_corpus(text: Path, tmp_path: Path) -> None:
    with locked(tmp_path / ".out.new", ""):
        assert "another `tapestry corpus pack` is writing" in invoke_pack(text, tmp_path / "out").stderr


def test_progress_is_shown_without_a_terminal(text: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    train = vocabulary._train
    keep = Journal.keep
    monkeypatch.setattr(progress, "ProgressReporter", partial(ProgressReporter, 0.0))
    monkeypatch.setattr(progress, "LINE_EVERY_S", 0.005)
    monkeypatch.setattr(vocabulary, "_train", lambda *given: (pause_s(0.5), train(*given)))
    monkeypatch.setattr(Journal, "keep", lambda *given: (pause_s(0.05), keep(*given)))
    said = pack_corpus(text, tmp_path / "out", "--vocabulary", 300)["said"]
    assert "training a tokenizer on 4.0 kB, for " in said
    assert " kB read, " in said
    assert "%\n" in said
    assert "\x1b" not in said


@LONG
def test_real_signals_and_any_number_of_cores_give_the_same_bytes(text: Path, tmp_path: Path) -> None:
    def packed(out: str, cores: int, number: int) -> subprocess.CompletedProcess[str]:
        argv = [sys.executable, "-c", _KILLED, "corpus", "pack", text, "--out", tmp_path / out, "--vocabulary", "270"]
        environment = os.environ | {"RAYON_NUM_THREADS": str(cores), "END_BY": str(int(number))}
        return subprocess.run(argv, env=environment, capture_output=True, text=True, check=False)

    assert packed("whole", 1, 0).returncode == 0
    assert packed("out", 4, signal.SIGKILL).returncode == -signal.SIGKILL
    assert "the same command resumes" in packed("out", 2, signal.SIGTERM).stderr
    assert "resuming after 1," in packed("out", 3, 0).stderr
    assert read_all_files(tmp_path / "out") == read_all_files(tmp_path / "whole")
