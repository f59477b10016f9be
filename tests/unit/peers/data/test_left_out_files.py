"""Every file in a data folder is either read or reported as left out, with the reason. Dataset cards are skipped."""

import json
import lzma
from pathlib import Path

import pytest

from peers.data.accounting import Accounting
from peers.data.choice import select_data
from peers.data.policy_help import suggested_policy
from peers.running.local_text import OwnText
from peers.running.options import PeerOptions
from swarm.errors import DataError, PolicyError, UnlabelledDataError, UsageError
from swarm.sovereignty.files.data_folder import LeftOut, metadata_keyword
from swarm.sovereignty.policy import read_policy
from tests.long import LONG
from tests.unit.peers.data.data_folder import fill, run
from tests.unit.peers.data.file_formats import json_lines
from tests.unit.peers.data.sample_texts import ARTICLES, POINTER

CARDS = ["README.md", "readme.txt", "README_de.md", "LICENSE", "LICENSE-MIT.txt", "NOTICE.txt", "SHA256SUMS.txt"]
CARDS += ["dataset_info.json", "dataset_dict.json", "state.json", "cache-0123456789abcdef.arrow"]


def trained(folder: Path) -> list[str]:
    return [file.path.relative_to(folder).as_posix() for file in select_data(folder, None).trained]


def test_suggested_policy_includes_all_data_but_no_dataset_cards(tmp_path: Path) -> None:
    data = {"AA/wiki_00": ARTICLES.encode(), "a.json": b"[]", "de.TXT.BZ2": b"", "notes.md": b"", "x.txt": b""}
    fill(tmp_path, data | dict.fromkeys(CARDS, b"card"))
    (tmp_path / "policy.toml").write_text(suggested_policy(tmp_path, "DE"))
    assert trained(tmp_path) == list(data)
    left_out = {each.path.name: each.why for each in select_data(tmp_path, None).left_out}
    assert left_out == dict.fromkeys(CARDS, "a card or metadata")


@pytest.mark.parametrize("name", ["state.txt", "notice.txt", "license_plates.txt", "readme_corpus.txt", "metadata.csv"])
def test_text_with_a_similar_name_is_not_a_dataset_card(name: str) -> None:
    assert not metadata_keyword(name)


@pytest.mark.parametrize("pattern", ["docs/README.md", "**/README.md", "docs/README*.md"])
def test_a_policy_may_name_a_card_on_purpose(tmp_path: Path, pattern: str) -> None:
    assert trained(fill(tmp_path, {"docs/README.md": b"text"}, pattern)) == ["docs/README.md"]
    with pytest.raises(DataError, match=r"README\.md\): a card or metadata; .* spell its name"):
        select_data(fill(tmp_path, {}, "**/*.md"), None)


def test_a_card_that_a_script_sees_needs_a_label(tmp_path: Path) -> None:
    assert trained(fill(tmp_path, {"a.txt": b"text", "LICENSE.txt": b"card"}, "a.txt")) == ["a.txt"]
    with pytest.raises(UnlabelledDataError, match=r"LICENSE\.txt has no label"):
        select_data(tmp_path, None, script_sees_folder=True)


@pytest.mark.parametrize(
    ("name", "data", "said"),
    [
        ("all.tar.gz", b"", "an archive: unpack it"),
        ("part-0.xz", b"", "name it like a.txt.xz or a.jsonl.xz"),
        ("dewiki-pages.xml.bz2", b"", "wikiextractor"),
        ("a.jsonl.gz.part", b"", "an unfinished download"),
        ("shard.bin", POINTER, "git lfs pull"),
    ],
)
def test_a_folder_without_data_names_its_files(tmp_path: Path, name: str, data: bytes, said: str) -> None:
    fill(tmp_path, {name: data, "README.md": b"card"})
    for _ in ("without a policy", "with one"):
        _, refusal = run("data", "show", tmp_path, code=1)
        assert name in refusal
        assert said in refusal
        assert "README.md" in refusal
        fill(tmp_path, {}, "*")


@pytest.mark.parametrize("command", ["data show", "corpus pack"])
def test_commands_account_for_every_file_and_row(tmp_path: Path, command: str) -> None:
    files = {
        "a.jsonl.xz": lzma.compress(json_lines(["eins", None, "zwei"]), preset=0),
        "shards/b.jsonl.gz": bytes(5000),
        "photo.png": bytes(90_000),
        "README.md": b"card",
    }
    folder = fill(tmp_path / "text", files, "*.xz", "shard/*")

    def words(out: str) -> list[object]:
        return [*command.split(), folder, *(("--out", tmp_path / out) if "pack" in command else ())]

    said = "".join(run(*words("first")))
    assert all(name in said for name in ("b.jsonl.gz", "photo.png", "README.md", "did you mean 'shards/*'"))
    assert "warning: most of the data is left out: 5.0 kB in 1 file (b.jsonl.gz)" in said
    assert "skips 1 row" in said
    document = json.loads(run(*words("second"), "--json")[0])
    assert {each["path"] for each in document["left_out"]} == files.keys() - {"a.jsonl.xz"}
    assert document["skipped_rows"] == 1
    assert any("most of the data" in each for each in document["warnings"])
    assert "most of the data is left out" in select_data(folder, None).sentence


def test_many_files_give_few_lines(tmp_path: Path) -> None:
    many = Accounting(tmp_path, 1, [LeftOut(tmp_path / f"{n}.pdf", "why", 1) for n in range(2000)])
    assert many.lines[0] == "leaves out 2,000 files (0.pdf, 1.pdf, 2.pdf, ...): why"
    assert len(many.lines) == 2
    assert len(many.json_fields["left_out"]) == 100
    assert many.json_fields["left_out_counts"] == {"why": 2000}
    fill(tmp_path, {f"{n}.png": b"" for n in range(50)} | {"a.txt": b"text"}, "*")
    said, _ = run("data", "show", tmp_path)
    assert said.count(".png") == 20
    assert "and 30 more: no known data format" in said


@LONG
def test_a_folder_of_save_to_disk_is_read_with_its_splits(tmp_path: Path) -> None:
    from datasets import Dataset, DatasetDict, load_from_disk

    splits = {"train": ["eins", None, "zwei"], "test": ["drei"]}
    DatasetDict({name: Dataset.from_dict({"text": rows}) for name, rows in splits.items()}).save_to_disk(tmp_path)
    load_from_disk(str(tmp_path))["train"].map(lambda row: {"text": "a copy"})
    (tmp_path / "policy.toml").write_text(suggested_policy(tmp_path, "DE"))
    text, said = run("data", "show", tmp_path, "--text")
    assert text == "drei\neins\nzwei\n"
    assert "leaves out 6 files" in said
    assert "a test or validation split is trained on" in said


def test_state_folder_may_not_be_inside_the_data_folder(tmp_path: Path) -> None:
    folder = fill(tmp_path / "text", {"a.txt": b"text"}, "*.txt")
    (tmp_path / "link").symlink_to(folder)
    hidden = fill(folder / ".local" / "state", {"events.jsonl": b"{}"})
    for state, script in ((folder, None), (folder / "s", None), (tmp_path / "link" / "s", None), (hidden, "python")):
        with pytest.raises(UsageError, match=r"state folder .* give --state a place outside"):
            OwnText(PeerOptions(state=state, trainer=script), folder)
    for state in (hidden, tmp_path / "text-state"):
        assert OwnText(PeerOptions(state=state), folder).allowed.is_open


def test_typographic_characters_in_a_pasted_policy_are_accepted_or_reported(tmp_path: Path) -> None:
    policy = fill(tmp_path, {"a.tsv": b'id\ttext\n1\t"a, b"\n'}, "*.tsv") / "policy.toml"
    written = policy.read_text() + 'quoting = "none"  # it\'s "plain"\n'
    policy.write_text(written.replace("texts", "my texts").replace(" ", "\u00a0"))
    assert read_policy(policy).datasets[0].name == "my\u00a0texts"
    assert run("data", "show", tmp_path, "--text")[0] == '"a, b"\n'
    policy.write_text(written.replace('"open"', "\u201copen\u201d"))
    with pytest.raises(PolicyError, match=r"line \d.* straight quotation marks"):
        read_policy(policy)
