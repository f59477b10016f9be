"""Tests withdrawing a data set from a real peer: the report, the restart that it suggests, and the resumed run.

A round is clean if neither it nor any round before it has trained on the withdrawn data.
"""

import signal
from contextlib import ExitStack
from pathlib import Path

from swarm import events
from swarm.sovereignty.sessions import read_sessions
from tests.processes.charters import new_key, write_model_config, write_open_charter
from tests.processes.commands import STAND_IN_TRAINER, arguments_of, run_json, unwrap, wait_for_address
from tests.processes.credentials import DATASET_TABLE, write_labelled_text
from tests.processes.starting import start_bootstrap, start_peer


def write_policy(data: Path, *data_sets: str) -> None:
    tables = "".join(DATASET_TABLE.format(name=name) for name in data_sets)
    (data / "policy.toml").write_text(f"version = 2\n{tables}")


def write_manuals_and_letters(data: Path) -> Path:
    """Create a data folder with the two data sets "manuals" and "letters", each of one file."""
    made_up_text = write_labelled_text(data, "letters") / "text.txt"
    for name in ("manuals", "letters"):
        (data / f"{name}.txt").write_text(made_up_text.read_text() + name)
    made_up_text.unlink()
    write_policy(data, "manuals", "letters")
    return data


def test_run_resumes_from_the_last_clean_base_without_the_withdrawn_data(cleanup: ExitStack, tmp_path: Path) -> None:
    founder_key = tmp_path / "founder.key"
    peer_key = tmp_path / "peer.key"
    options: list[object] = ["--config", write_model_config(tmp_path), "--genesis", new_key(peer_key)]
    options += ["--min-contributors", 1, "--inner-steps", 2, "--batch-size", 1, "--sequence-length", 32]
    charter = write_open_charter(tmp_path, "letters", founder_key, new_key(founder_key), *options)
    address = wait_for_address(start_bootstrap(cleanup, tmp_path / "server", charter))
    data = write_manuals_and_letters(tmp_path / "data")
    state = tmp_path / "state"
    peer_options = (
        "--join",
        address,
        "--identity",
        peer_key,
        "--data",
        data,
        "--jurisdiction",
        "DE",
        *STAND_IN_TRAINER,
    )

    # Train three rounds on both data sets. The report on the letters then lists all three, and the latest snapshot.
    assert start_peer(cleanup, state, *peer_options, "--max-rounds", 3).end() == 0
    report = run_json("audit", "withdraw", "letters", "--state", state)
    assert report["rounds"] == [1, 2, 3]
    assert report["last_clean"]["round"] == 0
    assert report["faults"] == []
    assert str(state / "snapshots" / f"{3:09d}") in report["copies"]
    assert report["restart"]["round"] == 0

    # Write the restart document with the suggested command, and sign it as the founder.
    restart = tmp_path / "restart.json"
    run_json(*arguments_of(report["restart"]["command"], **{"restart.json": restart}))
    run_json("charter", "restart", "sign", restart, "--charter", charter, "--identity", founder_key)

    # Without the letters, the peer goes back to round 0 and trains anew.
    write_policy(data, "manuals")
    (data / "letters.txt").unlink()
    peer = start_peer(cleanup, state, *peer_options, "--max-rounds", 4, "--restart", restart)
    assert peer.end() == 0, peer.stderr
    (switched,) = peer.events_of(events.ChainSwitched)
    assert switched.from_round == 3
    assert switched.to_round == 0
    assert [event.round for event in peer.events_of(events.RoundCommitted)] == [1, 2, 3, 4]
    assert any("(letters) is dropped" in note.text for note in peer.events_of(events.Note))
    assert [entry["permit"] for entry in peer.ledger()].count(f"withdrawal/{report['id']}") == 1
    data_sets_by_start = [len(session.data) for session in read_sessions(state)]
    assert data_sets_by_start == [2, 1]

    # Now every round is clean.
    second_report = run_json("audit", "withdraw", "letters", "--state", state)
    assert second_report["rounds"] == []
    assert second_report["copies"] == []
    assert second_report["last_clean"]["round"] == 4

    # A running peer stops using its last data set at once, and goes on without training.
    peer = start_peer(cleanup, state, *peer_options)
    peer.wait_for_own_update(after_round=4)
    run_json("audit", "withdraw", "manuals", "--state", state)
    entries_before = len(peer.ledger())
    peer.wait_for(events.NodeStarted, lambda event: event.is_auxiliary)
    assert peer.end(signal.SIGINT) == 0, peer.stderr
    assert "goes on without training" in unwrap(peer.output)
    assert "hand-over was cut off" not in unwrap(peer.output).partition("data was withdrawn")[0]
    assert not any(entry["permit"].startswith("permit/update/") for entry in peer.ledger()[entries_before:])
