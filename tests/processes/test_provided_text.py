"""Tests a real peer without data of its own, in a run that `charter new --share` has given a corpus."""

from contextlib import ExitStack
from pathlib import Path

from swarm import events
from tests.processes.charters import ANY_ROUND_COUNTS, new_key, write_model_config, write_open_charter
from tests.processes.commands import Peer, run_json, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_bootstrap, start_peer


def write_charter(folder: Path, name: str, *options: object) -> Path:
    """Write the charter of an open run whose founder and only genesis peer has the key ada.key."""
    key = folder / "ada.key"
    ada_id = new_key(key)
    return write_open_charter(
        folder, name, key, ada_id, "--genesis", ada_id, "--config", write_model_config(folder), *options
    )


def start_server(cleanup: ExitStack, charter: Path, *options: object) -> Peer:
    key = charter.with_name("server.key")
    new_key(key)
    return start_bootstrap(cleanup, charter.with_name("server"), charter, "--json", "--identity", key, *options)


def test_peer_without_data_trains_on_the_runs_text(cleanup: ExitStack, tmp_path: Path) -> None:
    corpus = tmp_path / "packed"
    run_json("corpus", "pack", write_labelled_text(tmp_path / "text", "ada"), "--out", corpus, "--name", "laws")
    training = ("--inner-steps", 2, "--batch-size", 2, "--sequence-length", 32, "--chunk-elements", 4096)
    charter = write_charter(tmp_path, "provided", "--corpus", corpus, "--share", *training, *ANY_ROUND_COUNTS)
    server = start_server(cleanup, charter, "--corpus", corpus)
    server_report = wait_for_bootstrap(server)
    ada_options = ("--join", server_report["join"], "--identity", tmp_path / "ada.key", "--jurisdiction", "DE")

    # Ada trains without `--data`.
    ada = start_peer(cleanup, tmp_path / "ada", *ada_options, "--max-rounds", 2)
    assert ada.end() == 0, ada.stderr
    assert ada.round == 2, ada.stderr
    assert ada.events_of(events.PolicyInForce)[0].label == "open"

    # The server's ledger records that it has sent text.
    sent_kinds = {entry["kind"] for entry in server.ledger()}
    assert "corpus" in sent_kinds
    assert "update" not in sent_kinds
    assert run_json("audit", "verify", server.state)["summary"].startswith("Text has left this machine")
