"""Tests differential privacy with a tokenizer on real peers: with secure sums of an adapter, and in timed rounds."""

import json
import math
import random
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from peers.privacy.account import Charge, epsilon_of
from peers.privacy.examples import sample_rate
from swarm import events
from swarm.charter import files
from swarm.identity.key import Identity
from swarm.vector.secure_codes import UINT16
from tests.long import LAB
from tests.processes.commands import Peer, RunningCommand, digests_by_round, run_json, wait_for
from tests.processes.conftest import LOOPBACK
from tests.processes.credentials import write_labelled_text
from tests.unit.peers.models.chat_tokenizers import add_chat_template
from tests.unit.peers.models.checkpoints import random_sentences, write_llama_checkpoint

COUNTRIES = ("DE", "FR", "ES")
ROUNDS = 3
STEPS = 2
BATCH = 2
LENGTH = 64
DRAWN = 8
ROWS = 100
TERMS = "[dp]\nepsilon = 8.0\nnoise_multiplier = 1.0\nmax_grad_norm = 1.0\n"


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


def entrance(stack: ExitStack, charter: Path) -> tuple[object, ...]:
    node = RunningCommand(
        "bootstrap", "--charter", charter, "--state", charter.parent / "b", "--listen", LOOPBACK, "--json"
    )
    stack.callback(node.kill)
    wait_for("the bootstrap node", lambda: not node.is_running or "\n" in node.stdout)
    return "--join", json.loads(node.stdout)["join"], "--listen", LOOPBACK, "--max-rounds", ROUNDS


def write_private(folder: Path, country: str) -> Path:
    """Conversations of different lengths, and one without an answer."""
    texts = random_sentences(random.Random(country), ROWS)
    chats = [[("user", each[:9]), ("assistant", each[9:])] for each in texts] + [[("user", "no answer")]]
    rows = ({"messages": [{"role": role, "content": text} for role, text in chat]} for chat in chats)
    folder.mkdir()
    (folder / "chat.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (folder / "policy.toml").write_text(
        f'version = 2\n{TERMS}unit = "conversation"\nbatch_size = {DRAWN}\n[[dataset]]\nname = "chat"\n'
        f'files = ["*.jsonl"]\nlabel = "private"\nresidency = "{country}"\nlicence = "own"\nlanguage = "en"\n'
        'uses = ["shared-base"]\nprivacy = "dp"\n'
    )
    return folder


def tells_only_nominal_figures(peer: Peer) -> bool:
    updates = peer.events_of(events.UpdateReady)
    is_nominal = all(each.tokens == each.steps * BATCH * LENGTH and math.isnan(each.loss) for each in updates)
    return is_nominal and any(each.steps for each in updates) and not peer.events_of(events.HeldOutLoss)


@LAB
def test_three_regions_sum_private_adapters_under_masks(stack: ExitStack, tmp_path: Path) -> None:
    model = add_chat_template(write_llama_checkpoint(tmp_path / "model"))
    path = tmp_path / "charter.toml"
    argv: list[object] = ["--name", "x", "--adopt", model, "--lora", 4, "--inner-steps", STEPS, "--no-island"]
    argv += ["--batch-size", BATCH, "--sequence-length", LENGTH, "--aggregation", "secure_sum"]
    ids: dict[str, str] = {}
    for country in COUNTRIES:
        member = Identity.generate()
        own = Identity.generate()
        member.save(tmp_path / f"{country}.member")
        own.save(tmp_path / f"{country}.key")
        ids[country], name = own.peer_id, country.lower()
        argv += [f"--region={name}={country}", f"--member={name}={member.peer_id}", f"--genesis={name}={own.peer_id}"]
    run_json("charter", "new", path, *argv, "--mask-across-regions")
    for country in COUNTRIES:
        run_json("charter", "sign", path, "--identity", tmp_path / f"{country}.member")
    joining = entrance(stack, path)
    peers = list[Peer]()
    for country in COUNTRIES:
        passport = tmp_path / f"{country}.passport"
        issuer = ("--charter", path, "--identity", tmp_path / f"{country}.member")
        run_json("passport", "issue", passport, *issuer, "--peer", ids[country], "--jurisdiction", country)
        credentials = ("--identity", tmp_path / f"{country}.key", "--passport", passport)
        credentials += ("--data", write_private(tmp_path / f"{country}-text", country))
        peers.append(Peer(tmp_path / country, *joining, *credentials, "--frozen", "nf4" if country == "ES" else "auto"))
        stack.callback(peers[-1].kill)
    assert [peer.end() for peer in peers] == [0, 0, 0], [peer.stderr for peer in peers]

    parameters = files.read(path).charter.model.parameters
    digests = digests_by_round(*peers)
    assert len(digests) == ROUNDS
    assert all(len(each) == 1 for each in digests.values())
    for peer in peers:
        assert {(len(each.trained), each.crossed) for each in peer.events_of(events.RoundCommitted)} == {(3, "masked")}
        spent = peer.events_of(events.PrivacySpent)[-1]
        assert spent.unit == "conversation"
        assert spent.steps >= ROUNDS * STEPS
        assert spent.epsilon == epsilon_of([Charge(1.0, sample_rate(ROWS, DRAWN), spent.steps)], spent.delta)
        assert tells_only_nominal_figures(peer)
        on_screen = peer.stdout + peer.stderr
        in_events = str(peer.events_of(events.Note))
        for count in ("they have no answer: 1", f"of {ROWS} conversations"):
            assert count in on_screen
            assert count not in in_events
        run_json("audit", "verify", peer.state, *(f"--notary={other.state}" for other in peers if other is not peer))
        sent = [line["bytes"] for line in peer.ledger() if line["kind"] in ("update", "sum")]
        assert sent and min(sent) > UINT16.itemsize * parameters, "only masked words leave"


@LAB
def test_a_private_peer_trains_all_weights_on_text_and_counts_nominal_tokens(stack: ExitStack, tmp_path: Path) -> None:
    model = write_llama_checkpoint(tmp_path / "model")
    data = write_labelled_text(tmp_path / "data", "ada")
    (data / "policy.toml").write_text((data / "policy.toml").read_text() + f'privacy = "dp"\n{TERMS}')
    small = ("--sequence-length", LENGTH, "--batch-size", BATCH, "--round-seconds", 1)
    run_json("found", tmp_path / "run", "--name", "x", "--open", "--adopt", model, *small)
    peer = Peer(
        tmp_path / "state", *entrance(stack, tmp_path / "run/charter.toml"), "--jurisdiction=DE", "--data", data
    )
    stack.callback(peer.kill)
    assert peer.end() == 0, peer.stderr
    assert peer.round == ROUNDS, peer.stderr
    assert tells_only_nominal_figures(peer)
    assert peer.events_of(events.PrivacySpent)[-1].unit == "sequence"
    assert any(each.trained for each in peer.events_of(events.RoundCommitted))
