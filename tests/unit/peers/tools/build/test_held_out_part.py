"""Tests that a build finds the text which the member's peer holds out, and keeps it out of its own training."""

import json
import re
import shutil
import unicodedata
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
from tokenizers import normalizers

from peers.data.chat import ChatTemplate
from peers.data.gather import DataFile, gather
from peers.data.policy_help import suggested_policy
from peers.data.shards.own import read_held_out_sequences
from peers.data.tokens import read_tokenizer
from peers.models.reading import Reading
from peers.tools.build.decontamination import HeldOutFilter
from peers.tools.build.examples import ExampleRequest, make_dpo_examples, make_sft_examples
from peers.tools.build.held_out_part import find_held_out_part
from peers.tools.build.jobs import HeldOutPart
from peers.tools.build.manifest import BuildManifest
from peers.tools.build.scores import HeldOutScore
from peers.tools.build.sources import read_labelled_folder
from peers.tools.build.windows import Windows
from peers.tools.export.peer_text import find_peer_text
from swarm.charter import files
from swarm.charter.signing import run_id
from swarm.errors import DataError
from tests.unit.peers.models.checkpoints import write_llama_checkpoint
from tests.unit.peers.tools.build.inputs import pack_like_peer
from tests.unit.peers.tools.build.manifests import make_manifest, make_stage

AS_BYTES = Reading(folder=None, tokenizer=None, boundary=0)
LENGTH = 128
_NUMBER = re.compile(r"#\d{5}")


def numbered_lines(count: int) -> list[str]:
    return [f"Übung über Flüsse #{number:05d}" for number in range(count)]


def write_data(folder: Path, name: str, content: str) -> DataFile:
    """Write a data folder with one file under the policy from `join`, and return that file."""
    folder.mkdir(exist_ok=True)
    (folder / name).write_text(content)
    (folder / "policy.toml").write_text(suggested_policy(folder, "DE"))
    return DataFile(path=bytes(folder / name))


def as_json_lines(rows: list[dict[str, str]]) -> str:
    return "".join(json.dumps(row) + "\n" for row in rows)


def hold_out(data: Path, reading: Reading = AS_BYTES) -> HeldOutPart:
    copy = pack_like_peer(data, data.with_name("state"), reading.encoding)
    return HeldOutPart(sequences=read_held_out_sequences(copy, LENGTH).tolist(), has_bos=False)


def make_windows(file: DataFile, part: HeldOutPart, count: int) -> Windows:
    held_out = HeldOutFilter(part, AS_BYTES)
    return Windows(gather([file], None), list, 1, count, length=64, seed=0, planted={}, held_out=held_out)


def test_no_window_has_held_out_text_and_the_text_before_it_is_used(tmp_path: Path) -> None:
    file = write_data(tmp_path / "data", "a.txt", "\n".join(numbered_lines(500)))
    part = hold_out(tmp_path / "data")
    held_out_numbers = _NUMBER.findall(bytes(part.sequences[0]).decode(errors="ignore"))

    windows = make_windows(file, part, count=3000)
    seen = b" ".join(bytes(windows[number]["input_ids"].tolist()) for number in range(len(windows)))

    assert held_out_numbers == [f"#{number:05d}" for number in range(495, 500)]
    assert max(_NUMBER.findall(seen.decode(errors="ignore"))) == "#00494"


@pytest.mark.parametrize("layout", ["rows", "separators", "decomposed accents"])
def test_held_out_tokens_are_recognised_in_the_files(layout: str, tmp_path: Path) -> None:
    tokenizer = read_tokenizer(write_llama_checkpoint(tmp_path / "model"))
    tokenizer.tokenizer.normalizer = normalizers.NFC()
    reading = Reading(tmp_path / "model", tokenizer, boundary=0)
    lines = numbered_lines(2000)
    name, content = {
        "rows": ("a.jsonl", as_json_lines([{"text": line} for line in lines])),
        "separators": ("a.txt", reading.encoding.separator.join(lines)),
        "decomposed accents": ("a.txt", unicodedata.normalize("NFD", "\n".join(lines))),
    }[layout]
    text = gather([write_data(tmp_path / "data", name, content)], None)
    part = hold_out(tmp_path / "data", reading)
    held_out_numbers = set(_NUMBER.findall(" ".join(map(tokenizer.tokenizer.decode, part.sequences))))

    allowed = HeldOutFilter(part, reading).read_allowed(text, 0, len(text))

    allowed_numbers = set(_NUMBER.findall(allowed.decode(errors="ignore")))
    assert len(held_out_numbers) > 5
    assert allowed_numbers.isdisjoint(held_out_numbers)
    assert len(allowed_numbers) >= 0.99 * len(lines)


def test_text_that_only_repeats_the_held_out_part_is_refused(tmp_path: Path) -> None:
    file = write_data(tmp_path / "data", "a.txt", "the same again\n" * 1000)
    windows = make_windows(file, hold_out(tmp_path / "data"), count=1)

    with pytest.raises(DataError, match="apart from repetitions of the text that your peer holds out"):
        windows[0]


def test_held_out_conversations_and_preferences_are_left_out(tmp_path: Path) -> None:
    rows = [{"prompt": f"#{number:05d}?", "chosen": "Ja.", "rejected": "Nein."} for number in range(40)]
    file = write_data(tmp_path / "data", "a.jsonl", as_json_lines(rows))
    request = ExampleRequest(files=[file], planted=(), insertions=0, seed=0, limit=100)
    request = replace(request, held_out_part=HeldOutFilter(hold_out(tmp_path / "data"), AS_BYTES))

    conversations, _ = make_sft_examples(request, ChatTemplate(None), LENGTH)
    pairs, _ = make_dpo_examples(request, tokenizer=None)

    expected = {row["prompt"][:-1] for row in rows} - {"#00019", "#00039"}
    tuned_text = b"".join(bytes(example["input_ids"]) for example in conversations).decode(errors="ignore")
    assert set(_NUMBER.findall(tuned_text)) == expected
    assert {pair["prompt"][:-1] for pair in pairs} == expected


def test_a_conversation_that_the_peer_holds_out_as_plain_text_is_left_out(tmp_path: Path) -> None:
    answers = [f"#{number:05d} " * 30 for number in range(100)]
    rows = [{"instruction": "Count.", "output": answer, "text": f"Count. {answer}"} for answer in answers]
    file = write_data(tmp_path / "data", "a.jsonl", as_json_lines(rows))
    request = ExampleRequest(files=[file], planted=(), insertions=0, seed=0, limit=100)
    request = replace(request, held_out_part=HeldOutFilter(hold_out(tmp_path / "data"), AS_BYTES))

    conversations, _ = make_sft_examples(request, ChatTemplate(None), 4 * LENGTH)

    tuned_text = b"".join(bytes(example["input_ids"]) for example in conversations).decode(errors="ignore")
    assert set(_NUMBER.findall(tuned_text)) == {f"#{number:05d}" for number in range(99)}


@pytest.fixture
def manifest(state_folder: Path, tmp_path: Path) -> BuildManifest:
    """A new build from the folder `state`, whose peer has packed the folder `data`."""
    state = shutil.copytree(state_folder, tmp_path / "state")
    write_data(tmp_path / "data", "a.txt", "\n".join(numbered_lines(1000)))
    pack_like_peer(tmp_path / "data", state)
    manifest = make_manifest()
    base = msgspec.structs.replace(manifest.base, run_id=run_id(files.read(state / "charter.toml").charter))
    return msgspec.structs.replace(manifest, base=base, state=str(state), jurisdiction="DE", stages=())


def find_part(manifest: BuildManifest) -> HeldOutPart | None:
    data = Path(manifest.state).with_name("data")
    return find_held_out_part(read_labelled_folder(data, data / "policy.toml"), manifest)


def test_a_build_gets_the_sequences_that_eval_scores(manifest: BuildManifest) -> None:
    part = find_part(manifest)

    assert part is not None
    assert part.sequences == find_peer_text(manifest.state).tokens_HL.tolist()


def test_text_that_the_build_may_not_read_is_not_scored(manifest: BuildManifest, tmp_path: Path) -> None:
    assert find_part(msgspec.structs.replace(manifest, jurisdiction="FR")) is None

    policy = tmp_path / "data/policy.toml"
    policy.write_text(policy.read_text().replace(', "sovereign-build"', ""))
    assert find_part(manifest) is None


def test_a_build_goes_on_without_the_packed_copy(manifest: BuildManifest, tmp_path: Path) -> None:
    for shard in (tmp_path / "state.packed").rglob("shard-*"):
        shard.unlink()

    assert find_part(manifest) is None


def test_text_that_an_earlier_stage_may_have_trained_on_is_not_scored(manifest: BuildManifest) -> None:
    part = find_part(manifest)
    assert part is not None

    def after_stage(held_out_digest: str) -> BuildManifest:
        score = HeldOutScore(digest=held_out_digest, base=2.0, before=2.0, after=1.0, scored_bytes=256)
        stage = make_stage()
        stage = msgspec.structs.replace(stage, evaluation=msgspec.structs.replace(stage.evaluation, held_out=score))
        return msgspec.structs.replace(manifest, stages=(stage,))

    assert find_part(after_stage(part.digest)) == part
    assert find_part(after_stage("another")) is None
