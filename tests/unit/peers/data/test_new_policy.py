"""Tests the policy that `tapestry join` writes, and what a member is told about its text."""

import unicodedata
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from peers.cli.corpus.source import ask_for_labels
from peers.data.choice import DataSelection, select_data
from peers.data.masks import count_targets
from peers.data.new_files import find_new_files, remember_files
from peers.data.new_policy import MAX_SUBFOLDERS
from peers.data.policy_help import policy_text, suggested_policy
from peers.models.reading import Reading
from peers.privacy.demanded import write_policy
from peers.running.text_terms import describe_votes, warn_of_repetition
from peers.tools.export.eval_inputs import find_text
from peers.tools.export.peer_text import PeerText, read_peer_text
from peers.training.held_out import vote_pieces
from swarm.charter import files
from swarm.charter.manifest import Charter, NoFloor, QualityVotes, RateDecay
from swarm.errors import PolicyError
from swarm.sovereignty.withdrawn import WithdrawnData, add_withdrawn
from tests.processes.charters import write_model_config
from tests.processes.commands import run_json

AS_BYTES = Reading(folder=None, tokenizer=None, boundary=0)


def add_files(folder: Path, *names: str) -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("text\n" + "x" * 995)


def label(folder: Path, *names: str) -> DataSelection:
    add_files(folder, *names)
    (folder / "policy.toml").write_text(suggested_policy(folder, "DE"))
    return select_data(folder, None)


def datasets_by_file(folder: Path) -> dict[str, str]:
    return {file.path.relative_to(folder).as_posix(): file.dataset.name for file in select_data(folder, None).trained}


@pytest.fixture(scope="module")
def charter(tmp_path_factory: pytest.TempPathFactory) -> Charter:
    """A draft for three members who vote on the held-out loss of a model of bytes."""
    folder = tmp_path_factory.mktemp("founding")
    members = ("--member=berlin=DE", "--member=paris=FR", "--member=madrid=ES")
    run_json("found", folder / "run", "--name=r", "--config", write_model_config(folder), *members, "--votes")
    return files.read(folder / "run/charter.toml").charter


def test_each_subfolder_is_a_data_set_and_later_subfolders_are_covered(tmp_path: Path) -> None:
    selection = label(tmp_path, "a.txt", "letters/1998/b.txt", "notes/c.txt", "odd*name/d.txt")
    add_files(tmp_path, "later/e.txt", "notes/f.csv")

    assert selection.hints == ()
    assert datasets_by_file(tmp_path) == {
        "a.txt": "my texts",
        "later/e.txt": "my texts",
        "letters/1998/b.txt": "letters",
        "notes/c.txt": "notes",
        "notes/f.csv": "notes",
        "odd*name/d.txt": "my texts",
    }


def test_files_of_a_removed_data_set_do_not_pass_to_another(tmp_path: Path) -> None:
    label(tmp_path, "letters/a.txt", "notes/b.txt")
    version, _, *others = (tmp_path / "policy.toml").read_text().split("[[dataset]]")
    (tmp_path / "policy.toml").write_text("[[dataset]]".join([version, *others]))

    assert datasets_by_file(tmp_path) == {"notes/b.txt": "notes"}
    assert "(letters/a.txt): the policy excludes it" in select_data(tmp_path, None).sentence


def test_a_folder_with_many_subfolders_stays_whole(tmp_path: Path) -> None:
    selection = label(tmp_path, *(f"{number}/a.txt" for number in range(MAX_SUBFOLDERS + 1)))

    assert len(selection.rules.datasets) == 1


def test_only_a_policy_that_says_so_votes_on_its_held_out_part(tmp_path: Path, charter: Charter) -> None:
    new = label(tmp_path, "a.txt")
    (tmp_path / "policy.toml").write_text(
        policy_text(["*"], "DE").replace('"shared-base"', '"shared-base", "evaluation"')
    )
    old = select_data(tmp_path, None)

    assert isinstance(charter.quality, QualityVotes)
    assert describe_votes(new, charter)[0].endswith("only yes or no.")
    assert describe_votes(new, replace(charter, quality=NoFloor())) == []
    assert not old.votes_on_held_out_part


def test_no_vote_rests_on_text_under_differential_privacy(tmp_path: Path, charter: Charter) -> None:
    selection = label(tmp_path / "data", "a.txt")
    private_run = replace(charter, privacy=replace(charter.privacy, epsilon=8.0, noise_multiplier=1.0))

    write_policy(tmp_path / "private.toml", selection, private_run)

    assert describe_votes(selection, private_run) == []
    assert not select_data(tmp_path / "data", tmp_path / "private.toml").votes_on_held_out_part


@pytest.mark.parametrize(("sequences", "pieces"), [(0, 0), (1, 4), (3, 4), (5, 5), (64, 16)])
def test_a_vote_scores_each_held_out_token_once_in_enough_pieces(sequences: int, pieces: int) -> None:
    scored = vote_pieces(np.full((sequences, 33), 97, np.int64), AS_BYTES)

    assert len(scored) == pieces
    assert sum(count_targets(piece.tokens_bL) for piece in scored) == 32 * sequences
    assert sum(piece.size_bytes for piece in scored) == 32 * sequences


def test_a_member_is_warned_only_of_many_repetitions(tmp_path: Path, charter: Charter) -> None:
    selection = label(tmp_path, "a.txt")

    (warning,) = warn_of_repetition(selection, replace(charter, lr_decay=RateDecay(tokens=3 * 250_000)))

    assert "about 250 times" in warning
    assert warn_of_repetition(selection, replace(charter, lr_decay=RateDecay(tokens=3 * 4_000))) == []


def test_a_plan_in_rounds_also_warns_of_repetitions(tmp_path: Path, charter: Charter) -> None:
    selection = label(tmp_path, "a.txt")
    training = replace(charter.training, inner_steps=10, fragments=1, batch_size=5, sequence_length=50)
    planned = replace(charter, training=training, lr_decay=RateDecay(from_round=81, rounds=20))

    (warning,) = warn_of_repetition(selection, planned)

    assert "about 250 times" in warning


def test_eval_refuses_training_text_and_names_the_held_out_part(tmp_path: Path) -> None:
    label(tmp_path, "a.txt")

    with pytest.raises(PolicyError, match=r"is training text.*`tapestry eval STATE` without --text"):
        find_text(tmp_path, None, "DE", pytest.fail)


def test_eval_cuts_the_held_out_part_to_its_limits() -> None:
    text = PeerText(np.full((2, 33), 97, np.int64), has_bos=False)

    held_out = read_peer_text(text, AS_BYTES, context=32, max_tokens=40)

    assert [len(window) for window in held_out.windows] == [32, 10]
    assert (held_out.tokens, held_out.bytes, held_out.is_cut) == (40, 40, True)


def test_status_names_new_files_and_what_to_do(tmp_path: Path) -> None:
    data = tmp_path / "data"
    state = tmp_path / "state"
    state.mkdir()
    (state / "lock").touch()
    remember_files(state, label(data, "a.txt", "README.md"), None)
    assert find_new_files(state) is None

    add_files(data, "later/b.txt", "c.pdf")
    new_files = find_new_files(state)

    assert new_files is not None
    assert "2 files (c.pdf, later/b.txt). To use them, stop the peer" in new_files.describe(is_running=True)
    assert "Unless you change the policy, it leaves out 1 file (c.pdf)" in new_files.describe(is_running=True)
    assert run_json("status", "--state", state)["peers"][0]["new_files"] == 2
    assert run_json("status", state) == run_json("status", "--state", state)


def test_a_new_file_that_would_stop_the_next_start_is_announced(tmp_path: Path) -> None:
    remember_files(tmp_path, label(tmp_path / "data", "a.txt"), None)
    add_files(tmp_path / "data", "b.jsonl")

    new_files = find_new_files(tmp_path)

    assert new_files is not None
    assert "before the next start, because" in new_files.describe(is_running=True)


def test_a_new_file_in_a_withdrawn_data_set_is_not_promised_to_be_used(tmp_path: Path) -> None:
    remember_files(tmp_path, label(tmp_path / "data", "letters/a.txt", "notes/b.txt"), None)
    add_withdrawn(tmp_path, WithdrawnData(id="a" * 64, salt=b"", at=0.0, kind="dataset", name="letters"))
    add_files(tmp_path / "data", "letters/c.txt")

    new_files = find_new_files(tmp_path)

    assert new_files is not None
    assert "). The peer leaves out 1 file (letters/c.txt): its data set was" in new_files.describe(is_running=True)


def test_the_manifest_of_a_packed_corpus_is_no_new_file(tmp_path: Path) -> None:
    label(tmp_path / "data", "a.txt")
    add_files(tmp_path / "data", "corpus.json", "tokenizer/vocab.json")

    remember_files(tmp_path, select_data(tmp_path / "data", None), None)

    assert find_new_files(tmp_path) is None


def test_a_subfolder_from_macos_gets_the_name_that_its_owner_types(tmp_path: Path) -> None:
    on_disk = unicodedata.normalize("NFD", "Prüfung/a.TXT")

    label(tmp_path, on_disk, "b.txt")

    assert datasets_by_file(tmp_path) == {on_disk: "Prüfung", "b.txt": "my texts"}


def test_private_text_is_not_said_to_train_the_shared_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    add_files(tmp_path, "a.txt")
    monkeypatch.setattr("peers.cli.corpus.source.has_terminal", lambda: True)
    monkeypatch.setattr("typer.prompt", lambda question, default: "private" if question == "Label" else default)

    ask_for_labels(tmp_path, "ES", script_sees_folder=False)

    assert "it allows your own builds. For updates to reach the shared model" in capsys.readouterr().err


def test_the_answers_to_join_label_every_data_set(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    add_files(tmp_path / "docs", "docs/a.txt", "Prüfung/b.txt")
    monkeypatch.setattr("peers.cli.corpus.source.has_terminal", lambda: True)
    monkeypatch.setattr("typer.prompt", lambda _question, default: default)

    ask_for_labels(tmp_path / "docs", "ES", script_sees_folder=False)

    selection = select_data(tmp_path / "docs", None)
    assert [dataset.name for dataset in selection.rules.datasets] == ["Prüfung", "docs", "docs (other files)"]
    assert {(dataset.label, dataset.residency) for dataset in selection.rules.datasets} == {("sovereign", "ES")}
    assert selection.votes_on_held_out_part
