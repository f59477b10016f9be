"""A member's own text is tokenized once into a private copy, which is erased when the text is withdrawn."""

import errno
import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import NoReturn

import pytest

from peers.data.choice import select_data
from peers.data.shards import own
from peers.data.shards.encoding import ByteEncoding, TokenizerEncoding
from peers.data.shards.layout import Shard, ShardWriter
from peers.data.shards.manifest import read_manifest
from peers.data.shards.vocabulary import read_vocabulary
from peers.models.packing import PackedText
from swarm.errors import DataError
from swarm.node.lifecycle import sandbox
from swarm.node.lifecycle.config import NodeConfig
from swarm.sandbox import landlock
from swarm.sovereignty.labels import Label
from tests.unit.peers.data.own_text import PRIVATE_TEXT_POLICY, make_trainer_data
from tests.unit.peers.data.packing import pack_corpus, write_tokenizer

_TRY = """
import sys
for path in sys.argv[1:]:
    try:
        open(path).close()
        print("open")
    except OSError as error:
        print(error.errno)
"""


@pytest.fixture
def data(tmp_path: Path) -> Path:
    folder = tmp_path / "data"
    folder.mkdir()
    (folder / "policy.toml").write_text(PRIVATE_TEXT_POLICY)
    (folder / "a.txt").write_text("Liebe Ada, größte Mühe\n")
    (folder / "b.txt").write_text("Lieber Bo")
    return folder


def packed(data: Path, state: Path, tokenizer: str = "") -> tuple[Path, int]:
    """Returns the packed copy's folder, and how many bytes of text were read to make it."""
    read: list[int] = []
    folder = own.packed_text(
        make_trainer_data(data, state),
        own.create_copy_folder(state, data),
        ByteEncoding(),
        tokenizer,
        read.append,
        pytest.fail,
    )
    return folder, sum(read)


def test_conversations_in_bytes_are_packed_once_and_limit_attention(data: Path, tmp_path: Path) -> None:
    assert PackedText(packed(data, tmp_path / "state")[0]).boundary is None
    (data / "policy.toml").write_text(PRIVATE_TEXT_POLICY.replace('"*.txt"', '"*.txt", "*.jsonl"'))
    (data / "a.jsonl").write_text('{"instruction": "Wer?", "output": "Ada"}\n{"instruction": "Wo?", "output": "Ulm"}')
    folder, read = packed(data, tmp_path / "state")
    assert read == sum(path.stat().st_size for path in data.glob("[ab].*"))
    assert not packed(data, tmp_path / "state")[1]
    assert [(shard.documents, shard.targets) for shard in read_manifest(folder).shards] == [(2, 0), (2, 8)]
    assert PackedText(folder).boundary not in (None, *range(256))


def test_text_is_packed_once_with_its_label_and_private_permissions(data: Path, tmp_path: Path) -> None:
    state = tmp_path / "state"
    folder, read = packed(data, state)
    assert read == sum(path.stat().st_size for path in data.glob("*.txt"))
    assert packed(data, state) == (folder, 0)
    (source,) = read_manifest(folder).sources
    assert (source.name, source.label) == ("letters", Label.PRIVATE)
    assert select_data(folder, None).trained[0].dataset.label is Label.PRIVATE
    (shard,) = read_manifest(folder).shards
    assert Shard(folder / shard.name).tokens_T.tobytes().decode() == "Liebe Ada, größte Mühe\nLieber Bo\n"
    assert not folder.is_relative_to(state)
    assert all(path.stat().st_mode & 0o077 == 0 for path in (folder.parent, *folder.iterdir()))


def test_withdrawn_or_changed_text_is_removed_from_the_packed_copy(data: Path, tmp_path: Path) -> None:
    state = tmp_path / "state"
    packed(data, state)
    (data / "b.txt").unlink()
    folder, read = packed(data, state)
    assert read > 0
    assert b"Lieber Bo" not in b"".join(path.read_bytes() for path in folder.parent.rglob("*.bin"))
    assert packed(data, state, tokenizer="another")[1] > 0
    assert own.erase(state, "others") == ()
    assert own.erase(state, "letters") == (folder.parent,)
    assert not folder.parent.exists()


def test_truncated_copy_is_packed_again(data: Path, tmp_path: Path) -> None:
    state = tmp_path / "state"
    folder, _ = packed(data, state)
    (shard,) = folder.glob("*.bin")
    shard.write_bytes(shard.read_bytes()[:-1])
    assert packed(data, state)[1] > 0


def test_full_disk_gives_a_clear_error_and_leaves_nothing(
    data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object, **__: object) -> NoReturn:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(ShardWriter, "extend", full)
    with pytest.raises(DataError, match=r"the packed copy of 35 bytes of text cannot be kept in .*: No space left"):
        packed(data, tmp_path / "state")
    assert not list((tmp_path / "state.packed").iterdir())


def test_copy_avoids_the_data_folder_and_unwritable_locations(
    data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    beside, elsewhere = own.copy_locations(data / "state")
    monkeypatch.setattr(own, "copy_locations", lambda _: (beside, tmp_path / "elsewhere"))
    assert elsewhere.parent == Path("/var/tmp")
    assert own.create_copy_folder(data / "state", data) == tmp_path / "elsewhere"
    monkeypatch.setattr(own, "copy_locations", lambda _: (Path("/proc/none"), tmp_path / "elsewhere"))
    assert own.create_copy_folder(tmp_path / "state", data) == tmp_path / "elsewhere"


@pytest.mark.skipif(landlock.abi() < landlock.MIN_ABI, reason="this kernel has no Landlock")
def test_a_node_cannot_open_the_copy(data: Path, tmp_path: Path) -> None:
    state = tmp_path / "state"
    folder, _ = packed(data, state)
    (tmp_path / "temporary").mkdir()
    built = sandbox.build(NodeConfig(join=(), state=str(state)), tmp_path / "temporary", [data, folder.parent])
    assert built.hide_data
    assert built.ruleset is not None
    argv = [str(next(folder.glob("*.bin"))), str(folder / "corpus.json"), str(state / "fingerprints.json")]
    for ruleset, found in ((built.ruleset, [errno.EACCES, errno.EACCES, "open"]), (None, ["open"] * 3)):
        done = subprocess.run(
            [sys.executable, "-c", _TRY, *argv],
            capture_output=True,
            text=True,
            check=True,
            cwd="/",
            preexec_fn=None if ruleset is None else partial(landlock.restrict_self, ruleset),
        )
        assert done.stdout.split() == list(map(str, found))
    os.close(built.ruleset)


def test_corpus_packed_with_another_tokenizer_is_retokenized(data: Path, tmp_path: Path) -> None:
    pack_corpus(data, tmp_path / "corpus", "--vocabulary", 257)
    folder, _ = packed(tmp_path / "corpus", tmp_path / "state")
    (shard,) = read_manifest(folder).shards
    assert Shard(folder / shard.name).tokens_T.tobytes().decode() == "Liebe Ada, größte Mühe\nLieber Bo\n"


def test_a_peer_reports_lost_text_and_separators_when_it_packs(data: Path, tmp_path: Path) -> None:
    (data / "a.txt").write_text("ab</s>" + "港" * 10)
    (data / "b.txt").write_text("abcdefgh")
    state = tmp_path / "state"
    messages = list[str]()
    encoding = TokenizerEncoding(*read_vocabulary(write_tokenizer("ascii", tmp_path)))
    own.packed_text(
        make_trainer_data(data, state),
        own.create_copy_folder(state, data),
        encoding,
        "ascii",
        lambda _: None,
        messages.append,
    )
    assert messages[0].startswith("</s> occurs 1 time in plain text files")
    assert messages[1].startswith("the tokenizer loses about 75% of the text (10 unknown tokens)")


def test_a_copy_of_an_earlier_release_is_made_anew(data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(own, "_FORMAT_VERSION", 1)  # special strings became special tokens there
        packed(data, tmp_path / "state")
    assert packed(data, tmp_path / "state")[1] > 0


def test_a_withdrawal_erases_shards_whose_packing_was_interrupted(tmp_path: Path) -> None:
    (unfinished := tmp_path / "state.packed/.text.new").mkdir(parents=True)
    assert own.erase(tmp_path / "state", "letters") == ()
    (unfinished / "shard-0-00000.tokens.bin").write_bytes(b"a letter")
    assert own.erase(tmp_path / "state", "letters") == (unfinished.parent,)
    assert not unfinished.exists()
