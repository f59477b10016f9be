"""A member's own text is tokenized once into a private copy, which is erased when the text is withdrawn.

Tokenizing text into files of tokens (*shards*) is called *packing*. The packed copy is as secret as the text, so it is
stored beside the state folder and not in it, because the node, which talks to other peers, can read the state folder.
"""

import errno
import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import NamedTuple, NoReturn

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
from swarm.sandbox.start import Scratch
from swarm.sovereignty.labels import Label
from tests.unit.peers.data.own_text import PRIVATE_TEXT_POLICY, make_trainer_data
from tests.unit.peers.data.packing import pack_corpus, write_tokenizer

LETTER_TO_ADA = "Liebe Ada, größte Mühe\n"
LETTER_TO_BO = "Lieber Bo"
TEXT_BYTES = len((LETTER_TO_ADA + LETTER_TO_BO).encode())
GROUP_AND_OTHER_PERMISSIONS = 0o077
OPEN_EACH_FILE_SCRIPT = """
import errno, sys
for path in sys.argv[1:]:
    try:
        open(path).close()
        print("opened")
    except OSError as error:
        print(errno.errorcode[error.errno])
"""


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A data folder whose two files are the private data set "letters"."""
    folder = tmp_path / "data"
    folder.mkdir()
    (folder / "policy.toml").write_text(PRIVATE_TEXT_POLICY)
    (folder / "a.txt").write_text(LETTER_TO_ADA)
    (folder / "b.txt").write_text(LETTER_TO_BO)
    return folder


@pytest.fixture
def state(tmp_path: Path) -> Path:
    return tmp_path / "state"


class PackedCopy(NamedTuple):
    folder: Path
    read_bytes: int
    """How much text was read to make the copy: none if an existing copy was up to date."""


def pack_own_text(data: Path, state: Path, tokenizer: str = "") -> PackedCopy:
    """Pack the text with bytes as tokens, as a starting peer does. `tokenizer` is the digest to store with the copy."""
    read_sizes: list[int] = []
    folder = own.packed_text(
        make_trainer_data(data, state),
        own.create_copy_folder(state, data),
        ByteEncoding(),
        tokenizer,
        progress=read_sizes.append,
        warn=pytest.fail,
    )
    return PackedCopy(folder, sum(read_sizes))


def read_only_shard(folder: Path) -> str:
    (shard,) = read_manifest(folder).shards
    return Shard(folder / shard.name).tokens_T.tobytes().decode()


def test_text_is_packed_once(data: Path, state: Path) -> None:
    first = pack_own_text(data, state)
    second = pack_own_text(data, state)

    assert first.read_bytes == TEXT_BYTES
    assert second == PackedCopy(first.folder, read_bytes=0)
    assert read_only_shard(first.folder) == f"{LETTER_TO_ADA}{LETTER_TO_BO}\n"


def test_the_copy_keeps_its_label_and_has_private_permissions(data: Path, state: Path) -> None:
    folder = pack_own_text(data, state).folder

    (source,) = read_manifest(folder).sources
    assert source.name == "letters"
    assert source.label is Label.PRIVATE
    assert select_data(folder, policy=None).trained[0].dataset.label is Label.PRIVATE
    assert not folder.is_relative_to(state)
    for path in (folder.parent, *folder.iterdir()):
        assert path.stat().st_mode & GROUP_AND_OTHER_PERMISSIONS == 0


def test_conversations_in_bytes_are_packed_once_and_limit_attention(data: Path, state: Path) -> None:
    # Attention stops at a boundary token. Plain text in bytes has none.
    assert PackedText(pack_own_text(data, state).folder).boundary is None
    conversations = '{"instruction": "Wer?", "output": "Ada"}\n{"instruction": "Wo?", "output": "Ulm"}'
    (data / "a.jsonl").write_text(conversations)
    (data / "policy.toml").write_text(PRIVATE_TEXT_POLICY.replace('"*.txt"', '"*.txt", "*.jsonl"'))

    copy = pack_own_text(data, state)

    assert copy.read_bytes == TEXT_BYTES + len(conversations)
    assert pack_own_text(data, state).read_bytes == 0
    shards = read_manifest(copy.folder).shards
    assert [shard.documents for shard in shards] == [2, 2]
    assert [shard.targets for shard in shards] == [0, 8]  # two answers, each of three bytes and an end
    boundary = PackedText(copy.folder).boundary
    assert boundary is not None
    assert boundary not in range(256)


def test_deleted_text_is_removed_from_the_packed_copy(data: Path, state: Path) -> None:
    pack_own_text(data, state)
    (data / "b.txt").unlink()

    copy = pack_own_text(data, state)

    assert copy.read_bytes > 0
    all_shards = b"".join(path.read_bytes() for path in copy.folder.parent.rglob("*.bin"))
    assert LETTER_TO_BO.encode() not in all_shards


def test_withdrawing_a_data_set_erases_only_a_copy_that_has_it(data: Path, state: Path) -> None:
    location = pack_own_text(data, state).folder.parent

    assert own.erase(state, dataset="others") == ()
    assert own.erase(state, dataset="letters") == (location,)
    assert not location.exists()


def test_a_withdrawal_erases_shards_whose_packing_was_interrupted(state: Path, tmp_path: Path) -> None:
    unfinished = tmp_path / "state.packed/.text.new"
    unfinished.mkdir(parents=True)
    assert own.erase(state, dataset="letters") == ()

    (unfinished / "shard-0-00000.tokens.bin").write_bytes(b"a letter")

    assert own.erase(state, dataset="letters") == (unfinished.parent,)
    assert not unfinished.exists()


def test_trainers_caches_are_no_part_of_the_copy(data: Path, state: Path) -> None:
    location = own.create_copy_folder(state, data)
    cached = Scratch(state, location).cache / "shard-of-a-script"
    cached.touch()
    cached.with_name("link").symlink_to("a file that has vanished")
    assert own.erase(state, dataset="letters") == ()

    pack_own_text(data, state)
    own.erase(state, dataset="letters")

    assert cached.exists()
    assert [path.name for path in location.iterdir()] == ["trainer"]


def test_text_is_packed_again_for_another_tokenizer(data: Path, state: Path) -> None:
    pack_own_text(data, state)

    assert pack_own_text(data, state, tokenizer="another").read_bytes > 0


def test_truncated_copy_is_packed_again(data: Path, state: Path) -> None:
    (shard,) = pack_own_text(data, state).folder.glob("*.bin")
    shard.write_bytes(shard.read_bytes()[:-1])

    assert pack_own_text(data, state).read_bytes > 0


def test_a_copy_of_an_earlier_release_is_packed_again(data: Path, state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        # That format turned text which spells a special token into the token.
        patch.setattr(own, "_FORMAT_VERSION", 1)
        pack_own_text(data, state)

    assert pack_own_text(data, state).read_bytes > 0


def test_corpus_packed_with_another_tokenizer_is_retokenized(data: Path, state: Path, tmp_path: Path) -> None:
    pack_corpus(data, tmp_path / "corpus", "--vocabulary", 257)

    copy = pack_own_text(tmp_path / "corpus", state)

    assert read_only_shard(copy.folder) == f"{LETTER_TO_ADA}{LETTER_TO_BO}\n"


def test_full_disk_gives_a_clear_error_and_leaves_nothing(
    data: Path, state: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_with_full_disk(*_: object, **__: object) -> NoReturn:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(ShardWriter, "extend", fail_with_full_disk)

    with pytest.raises(
        DataError, match=rf"packed copy of {TEXT_BYTES} bytes of text cannot be kept in .*: No space left"
    ):
        pack_own_text(data, state)

    assert not list((tmp_path / "state.packed").iterdir())


def test_copy_avoids_the_data_folder_and_unwritable_locations(
    data: Path, state: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state_within_data = data / "state"
    beside_state, real_fallback = own.copy_locations(state_within_data)
    assert real_fallback.parent == Path("/var/tmp")
    fallback = tmp_path / "elsewhere"

    monkeypatch.setattr(own, "copy_locations", lambda _: (beside_state, fallback))
    assert own.create_copy_folder(state_within_data, data) == fallback

    unwritable = Path("/proc/none")
    monkeypatch.setattr(own, "copy_locations", lambda _: (unwritable, fallback))
    assert own.create_copy_folder(state, data) == fallback


def try_to_open(paths: list[Path], landlock_ruleset: int | None) -> list[str]:
    """Open the files in a child process that the ruleset confines, and return "opened" or the error for each."""
    confine = None if landlock_ruleset is None else partial(landlock.restrict_self, landlock_ruleset)
    argv = [sys.executable, "-c", OPEN_EACH_FILE_SCRIPT, *paths]
    return subprocess.run(argv, capture_output=True, text=True, check=True, cwd="/", preexec_fn=confine).stdout.split()


@pytest.mark.skipif(landlock.abi() < landlock.MIN_ABI, reason="this kernel has no Landlock")
def test_a_node_cannot_open_the_copy(data: Path, state: Path, tmp_path: Path) -> None:
    copy = pack_own_text(data, state).folder
    shard = next(copy.glob("*.bin"))
    paths = [shard, copy / "corpus.json", state / "fingerprints.json"]
    (tmp_path / "temporary").mkdir()

    node_sandbox = sandbox.build(NodeConfig(join=(), state=str(state)), tmp_path / "temporary", [data, copy.parent])

    assert node_sandbox.hide_data
    assert node_sandbox.ruleset is not None
    assert try_to_open(paths, node_sandbox.ruleset) == ["EACCES", "EACCES", "opened"]
    assert try_to_open(paths, landlock_ruleset=None) == ["opened", "opened", "opened"]
    os.close(node_sandbox.ruleset)


def test_a_peer_reports_lost_text_and_separators_when_it_packs(data: Path, state: Path, tmp_path: Path) -> None:
    # The tokenizer knows only ASCII, so it loses 30 of the 40 bytes around the separator.
    (data / "a.txt").write_text("ab</s>" + "港" * 10)
    (data / "b.txt").write_text("abcdefgh")
    tokenizer, boundary = read_vocabulary(write_tokenizer("ascii", tmp_path))
    warnings = list[str]()

    own.packed_text(
        make_trainer_data(data, state),
        own.create_copy_folder(state, data),
        TokenizerEncoding(tokenizer, boundary),
        tokenizer="ascii",
        progress=lambda _: None,
        warn=warnings.append,
    )

    assert warnings[0].startswith("</s> occurs 1 time in plain text files")
    assert warnings[1].startswith("the tokenizer loses about 75% of the text (10 unknown tokens)")
