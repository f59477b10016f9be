"""Every file in a data folder is either read, or reported as left out with the reason.

The folder's *policy* (`policy.toml`) gives files their labels by patterns. A *card* is a file that describes a data
set, such as its README or licence. Cards are not trained on, unless a pattern spells their name.
"""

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
from tests.command_line import tapestry
from tests.long import LONG
from tests.unit.peers.cli.invoking import run_command
from tests.unit.peers.data.data_folder import write_data_folder
from tests.unit.peers.data.file_formats import GIT_LFS_POINTER, WIKIPEDIA_EXTRACT, encode_json_lines

CARDS = ["README.md", "readme.txt", "README_de.md", "LICENSE", "LICENSE-MIT.txt", "NOTICE.txt", "SHA256SUMS.txt"]
CARDS += ["dataset_info.json", "dataset_dict.json", "state.json", "cache-0123456789abcdef.arrow"]


def list_trained_files(folder: Path) -> list[str]:
    return [file.path.relative_to(folder).as_posix() for file in select_data(folder, policy=None).trained]


def test_suggested_policy_includes_all_data_but_no_dataset_cards(tmp_path: Path) -> None:
    data = {"AA/wiki_00": WIKIPEDIA_EXTRACT.encode(), "a.json": b"[]", "de.TXT.BZ2": b"", "notes.md": b"", "x.txt": b""}
    write_data_folder(tmp_path, data | dict.fromkeys(CARDS, b"card"))

    (tmp_path / "policy.toml").write_text(suggested_policy(tmp_path, "DE"))

    assert list_trained_files(tmp_path) == list(data)
    reasons = {file.path.name: file.why for file in select_data(tmp_path, policy=None).left_out}
    assert reasons == dict.fromkeys(CARDS, "a card or metadata")


@pytest.mark.parametrize("name", ["state.txt", "notice.txt", "license_plates.txt", "readme_corpus.txt", "metadata.csv"])
def test_text_with_a_similar_name_is_not_a_dataset_card(name: str) -> None:
    assert not metadata_keyword(name)


@pytest.mark.parametrize("pattern", ["docs/README.md", "**/README.md", "docs/README*.md"])
def test_a_policy_may_name_a_card_on_purpose(tmp_path: Path, pattern: str) -> None:
    write_data_folder(tmp_path, {"docs/README.md": b"text"}, patterns=[pattern])

    assert list_trained_files(tmp_path) == ["docs/README.md"]


def test_a_general_pattern_does_not_include_a_card(tmp_path: Path) -> None:
    write_data_folder(tmp_path, {"docs/README.md": b"text"}, patterns=["**/*.md"])

    with pytest.raises(DataError, match=r"README\.md\): a card or metadata; .* spell its name"):
        select_data(tmp_path, policy=None)


def test_a_card_needs_a_label_only_if_a_users_script_sees_the_folder(tmp_path: Path) -> None:
    write_data_folder(tmp_path, {"a.txt": b"text", "LICENSE.txt": b"card"}, patterns=["a.txt"])

    assert list_trained_files(tmp_path) == ["a.txt"]
    with pytest.raises(UnlabelledDataError, match=r"LICENSE\.txt has no label"):
        select_data(tmp_path, policy=None, script_sees_folder=True)


@pytest.mark.parametrize("patterns", [[], ["*"]], ids=["without a policy", "with a policy"])
@pytest.mark.parametrize(
    ("name", "content", "advice"),
    [
        ("all.tar.gz", b"", "an archive: unpack it"),
        ("part-0.xz", b"", "name it like a.txt.xz, a.jsonl.xz or a.mbox.xz"),
        ("Inbox", b"From ann@example.org Mon Jan  1 09:00:00 2024\n", "add .mbox to its name if it is a mailbox"),
        ("dewiki-pages.xml.bz2", b"", "wikiextractor"),
        ("a.jsonl.gz.part", b"", "an unfinished download"),
        ("shard.bin", GIT_LFS_POINTER, "git lfs pull"),
    ],
)
def test_a_folder_without_data_names_its_files(
    tmp_path: Path, name: str, content: bytes, advice: str, patterns: list[str]
) -> None:
    write_data_folder(tmp_path, {name: content, "README.md": b"card"}, patterns=patterns)

    refusal = tapestry("data", "show", tmp_path, code=1)

    assert name in refusal
    assert advice in refusal
    assert "README.md" in refusal


@pytest.mark.parametrize("command", ["data show", "corpus pack"])
def test_commands_account_for_every_file_and_row(tmp_path: Path, command: str) -> None:
    read_file = {"a.jsonl.xz": lzma.compress(encode_json_lines(["eins", None, "zwei"]), preset=0)}
    left_out_files = {"shards/b.jsonl.gz": bytes(5000), "photo.png": bytes(90_000), "README.md": b"card"}
    misspelt_pattern = "shard/*"
    folder = write_data_folder(tmp_path / "text", read_file | left_out_files, patterns=["*.xz", misspelt_pattern])

    def command_line(out_name: str) -> list[object]:
        if command == "data show":
            return ["data", "show", folder]
        return ["corpus", "pack", folder, "--out", tmp_path / out_name]

    output = run_command(*command_line("first")).output
    report = json.loads(tapestry(*command_line("second"), "--json"))

    for mention in ("b.jsonl.gz", "photo.png", "README.md", "did you mean 'shards/*'"):
        assert mention in output
    assert "warning: most of the data is left out: 5.0 kB in 1 file (shards/b.jsonl.gz)" in output
    assert "skips 1 row" in output
    assert {file["path"] for file in report["left_out"]} == left_out_files.keys()
    assert report["skipped_rows"] == 1
    assert any("most of the data" in warning for warning in report["warnings"])
    assert "most of the data is left out" in select_data(folder, policy=None).sentence


def test_thousands_of_left_out_files_give_a_short_report(tmp_path: Path) -> None:
    left_out = [LeftOut(tmp_path / f"{number}.pdf", why="why", data_bytes=1) for number in range(2000)]

    accounting = Accounting(tmp_path, read_bytes=1, left_out=left_out)

    assert accounting.lines[0] == "leaves out 2,000 files (0.pdf, 1.pdf, 2.pdf, ...): why"
    assert len(accounting.lines) == 2  # the second warns that most of the data is left out
    assert len(accounting.json_fields["left_out"]) == 100
    assert accounting.json_fields["left_out_counts"] == {"why": 2000}


def test_data_show_lists_only_twenty_left_out_files(tmp_path: Path) -> None:
    pictures = {f"{number}.png": b"" for number in range(50)}
    write_data_folder(tmp_path, pictures | {"a.txt": b"text"}, patterns=["*"])

    output = tapestry("data", "show", tmp_path)

    assert output.count(".png") == 20
    assert "and 30 more: no known data format" in output


@LONG
def test_a_folder_of_save_to_disk_is_read_with_its_splits(tmp_path: Path) -> None:
    from datasets import Dataset, DatasetDict, load_from_disk

    splits = {"train": ["eins", None, "zwei"], "test": ["drei"]}
    DatasetDict({name: Dataset.from_dict({"text": rows}) for name, rows in splits.items()}).save_to_disk(tmp_path)
    # `map` leaves a cache file in the folder, which must not be read as data.
    load_from_disk(str(tmp_path))["train"].map(lambda row: {"text": "a copy"})
    (tmp_path / "policy.toml").write_text(suggested_policy(tmp_path, "DE"))

    result = run_command("data", "show", tmp_path, "--text")

    assert result.stdout == "drei\neins\nzwei\n"
    assert "leaves out 6 files" in result.stderr  # the cache and five files of metadata
    assert "a test or validation split is trained on" in result.stderr


def test_state_folder_may_not_be_inside_the_data_folder(tmp_path: Path) -> None:
    data = write_data_folder(tmp_path / "text", {"a.txt": b"text"}, patterns=["*.txt"])
    (tmp_path / "link").symlink_to(data)
    hidden = write_data_folder(data / ".local" / "state", {"events.jsonl": b"{}"})
    refused_options = [
        PeerOptions(state=data),
        PeerOptions(state=data / "s"),
        PeerOptions(state=tmp_path / "link" / "s"),
        PeerOptions(state=hidden, trainer="python"),  # a user's script would see hidden folders too
    ]

    for options in refused_options:
        with pytest.raises(UsageError, match=r"state folder .* give --state a place outside"):
            OwnText(options, data)
    for accepted_state in (hidden, tmp_path / "text-state"):
        assert OwnText(PeerOptions(state=accepted_state), data).allowed.is_open


def test_no_break_spaces_in_a_pasted_policy_are_accepted(tmp_path: Path) -> None:
    write_data_folder(tmp_path, {"a.tsv": b'id\ttext\n1\t"a, b"\n'}, patterns=["*.tsv"])
    policy = tmp_path / "policy.toml"
    text = policy.read_text().replace("texts", "my texts") + 'quoting = "none"  # it\'s "plain"\n'

    policy.write_text(text.replace(" ", "\N{NO-BREAK SPACE}"))

    assert read_policy(policy).datasets[0].name == "my\N{NO-BREAK SPACE}texts"
    assert tapestry("data", "show", tmp_path, "--text") == '"a, b"\n'


def test_curly_quotation_marks_in_a_pasted_policy_are_reported(tmp_path: Path) -> None:
    write_data_folder(tmp_path, {}, patterns=["*.tsv"])
    policy = tmp_path / "policy.toml"
    policy.write_text(policy.read_text().replace('"open"', "\u201copen\u201d"))

    with pytest.raises(PolicyError, match=r"line \d.* straight quotation marks"):
        read_policy(policy)
