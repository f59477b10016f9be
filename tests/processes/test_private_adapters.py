"""Tests differential privacy on real peers with a tokenizer: with secure sums of an adapter, and in timed rounds."""

import json
import math
import random
from contextlib import ExitStack
from pathlib import Path

from peers.privacy.account import Charge, epsilon_of
from peers.privacy.examples import sample_rate
from swarm import events
from swarm.charter import files
from swarm.vector.secure_codes import UINT16
from tests.long import LAB
from tests.processes.charters import issue_passport, new_key
from tests.processes.commands import Peer, assert_same_states, digests_by_round, run_json, wait_for_bootstrap
from tests.processes.credentials import write_labelled_text
from tests.processes.starting import start_bootstrap, start_peer
from tests.unit.peers.models.chat_tokenizers import add_chat_template
from tests.unit.peers.models.checkpoints import random_sentences, write_llama_checkpoint

COUNTRIES = ("DE", "FR", "ES")
ROUNDS = 3
INNER_STEPS = 2
BATCH_SIZE = 2
SEQUENCE_LENGTH = 64
CONVERSATIONS = 100
PRIVATE_BATCH_SIZE = 8
"""A private step draws this many conversations on average, whatever the charter's batch size is."""
NOISE_MULTIPLIER = 1.0
DP_TABLE = f"[dp]\nepsilon = 8.0\nnoise_multiplier = {NOISE_MULTIPLIER}\nmax_grad_norm = 1.0\n"
CONVERSATION_POLICY = """version = 2
{dp_table}unit = "conversation"
batch_size = {batch_size}

[[dataset]]
name = "chat"
files = ["*.jsonl"]
label = "private"
residency = "{country}"
licence = "own"
language = "en"
uses = ["shared-base"]
privacy = "dp"
"""


def write_private_conversations(folder: Path, country: str) -> Path:
    """Create a data folder with `CONVERSATIONS` conversations of different lengths, and one without an answer."""
    rows = []
    for sentence in random_sentences(random.Random(country), CONVERSATIONS):
        question = {"role": "user", "content": sentence[:9]}
        answer = {"role": "assistant", "content": sentence[9:]}
        rows.append({"messages": [question, answer]})
    rows.append({"messages": [{"role": "user", "content": "no answer"}]})

    folder.mkdir()
    (folder / "chat.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    policy = CONVERSATION_POLICY.format(dp_table=DP_TABLE, batch_size=PRIVATE_BATCH_SIZE, country=country)
    (folder / "policy.toml").write_text(policy)
    return folder


def write_consortium(folder: Path) -> Path:
    """Write the charter of an adapter run with secure sums, in which each country is a member and a region.

    Each country also gets the files COUNTRY.key and COUNTRY.passport for its peer.
    """
    model = add_chat_template(write_llama_checkpoint(folder / "model"))
    options: list[object] = ["--name", "x", "--adopt", model, "--lora", 4, "--inner-steps", INNER_STEPS, "--no-island"]
    options += ["--batch-size", BATCH_SIZE, "--sequence-length", SEQUENCE_LENGTH]
    options += ["--aggregation", "secure_sum", "--mask-across-regions"]
    peer_ids = {country: new_key(folder / f"{country}.key") for country in COUNTRIES}
    for country, peer_id in peer_ids.items():
        name = country.lower()
        member_id = new_key(folder / f"{country}.member")
        options += [f"--region={name}={country}", f"--member={name}={member_id}", f"--genesis={name}={peer_id}"]

    charter = folder / "charter.toml"
    run_json("charter", "new", charter, *options)
    for country in COUNTRIES:
        run_json("charter", "sign", charter, "--identity", folder / f"{country}.member")
    for country, peer_id in peer_ids.items():
        passport = folder / f"{country}.passport"
        issue_passport(
            passport, charter=charter, member_key=folder / f"{country}.member", peer_id=peer_id, country=country
        )
    return charter


def assert_reveals_no_figures_of_its_data(peer: Peer) -> None:
    """Check that a private peer has trained, but reports no loss, and only the token counts of the charter."""
    updates = peer.events_of(events.UpdateReady)
    assert any(update.steps for update in updates)
    for update in updates:
        assert update.tokens == update.steps * BATCH_SIZE * SEQUENCE_LENGTH
        assert math.isnan(update.loss)
    assert not peer.events_of(events.HeldOutLoss)


@LAB
def test_three_regions_sum_private_adapters_under_masks(cleanup: ExitStack, tmp_path: Path) -> None:
    charter = write_consortium(tmp_path)
    address = wait_for_bootstrap(start_bootstrap(cleanup, tmp_path / "server", charter, "--json"))["join"]

    peers: list[Peer] = []
    for country in COUNTRIES:
        options: list[object] = ["--join", address, "--max-rounds", ROUNDS]
        options += ["--identity", tmp_path / f"{country}.key", "--passport", tmp_path / f"{country}.passport"]
        options += ["--data", write_private_conversations(tmp_path / f"{country}-text", country)]
        options += ["--frozen", "nf4" if country == "ES" else "auto"]
        peers.append(start_peer(cleanup, tmp_path / country, *options))
    for peer in peers:
        assert peer.end() == 0, peer.stderr

    assert len(digests_by_round(*peers)) == ROUNDS
    assert_same_states(*peers)
    masked_update_bytes = UINT16.itemsize * files.read(charter).charter.model.parameters
    for peer in peers:
        # Every round has summed three masked updates, and nothing smaller than a masked update has left the peer.
        commits = peer.events_of(events.RoundCommitted)
        assert {len(event.trained) for event in commits} == {3}
        assert {event.crossed for event in commits} == {"masked"}
        assert peer.round == ROUNDS
        sent_bytes = [entry["bytes"] for entry in peer.ledger() if entry["kind"] in ("update", "sum")]
        assert sent_bytes
        assert min(sent_bytes) > masked_update_bytes
        notaries = [f"--notary={other.state}" for other in peers if other is not peer]
        run_json("audit", "verify", peer.state, *notaries)

        # The privacy account counts whole conversations.
        spent = peer.events_of(events.PrivacySpent)[-1]
        charge = Charge(NOISE_MULTIPLIER, sample_rate(CONVERSATIONS, PRIVATE_BATCH_SIZE), spent.steps)
        assert spent.unit == "conversation"
        assert spent.steps >= ROUNDS * INNER_STEPS
        assert spent.epsilon == epsilon_of([charge], spent.delta)

        # Counts of its data are shown to its user, but stay out of the event log.
        assert_reveals_no_figures_of_its_data(peer)
        logged_notes = str(peer.events_of(events.Note))
        for count in ("they have no answer: 1", f"of {CONVERSATIONS} conversations"):
            assert count in peer.output
            assert count not in logged_notes


@LAB
def test_a_private_peer_trains_all_weights_on_text_and_counts_nominal_tokens(
    cleanup: ExitStack, tmp_path: Path
) -> None:
    model = write_llama_checkpoint(tmp_path / "model")
    data = write_labelled_text(tmp_path / "data", "ada")
    policy = data / "policy.toml"
    policy.write_text(policy.read_text() + f'privacy = "dp"\n{DP_TABLE}')
    training = ("--sequence-length", SEQUENCE_LENGTH, "--batch-size", BATCH_SIZE, "--round-seconds", 1)
    run_json("found", tmp_path / "run", "--name", "x", "--open", "--adopt", model, *training)
    server = start_bootstrap(cleanup, tmp_path / "server", tmp_path / "run/charter.toml", "--json")

    joining = ("--join", wait_for_bootstrap(server)["join"], "--jurisdiction=DE")
    peer = start_peer(cleanup, tmp_path / "state", *joining, "--data", data, "--max-rounds", ROUNDS)

    assert peer.end() == 0, peer.stderr
    assert peer.round == ROUNDS, peer.stderr
    assert_reveals_no_figures_of_its_data(peer)
    assert peer.events_of(events.PrivacySpent)[-1].unit == "sequence"
    assert any(event.trained for event in peer.events_of(events.RoundCommitted))
