"""`tapestry charter restart` as founders type it, from a survivor's state folder to a document peers accept."""

import asyncio
import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from peers.cli.app import app
from swarm.chain.position import ChainPosition
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.storage.store import DiskStore
from tests.governing import change_charter, make_amendment
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import SampleRound, initial_head, make_chain, make_round, small_charter

CHARTER = small_charter()
RUN = Run(CHARTER)
CHAIN = make_chain(RUN, 2)
SURVIVORS = ("--peer", peer_identity(0).peer_id, "--peer", peer_identity(1).peer_id)


def tapestry(*words: object, code: int = 0) -> str:
    """Runs `tapestry charter restart ...`; returns its output, or the message of its failure."""
    result = CliRunner().invoke(app, ["charter", "restart", *(str(word) for word in words)])
    assert result.exit_code == code, result.output
    if code:
        assert result.stderr.startswith("tapestry: ")
        assert result.stderr.count("\n") == 1
    return result.stderr if code else result.stdout


@pytest.fixture
def place(tmp_path: Path) -> Path:
    """A signed charter, its founder's key, and a state folder with two rounds in it."""
    return lay_out(tmp_path, CHARTER, CHAIN)


def lay_out(folder: Path, charter: Charter, chain: list[SampleRound]) -> Path:
    files.write(folder / "charter.toml", sign_charter(SignedCharter(charter=charter), MEMBER_KEYS[0]))
    MEMBER_KEYS[0].save(folder / "founder.key")
    MEMBER_KEYS[1].save(folder / "stranger.key")
    store = DiskStore(folder / "state")
    for made in chain:
        asyncio.run(store.save_record(made.value.round, made.record))
    return folder


def test_restart_document_made_from_a_state_folder_is_accepted(place: Path) -> None:
    out = place / "restart.json"
    charter = ("--charter", place / "charter.toml")
    made = json.loads(tapestry("new", out, *charter, "--state", place / "state", *SURVIVORS, "--json"))
    assert (made["term"], made["round"], made["record"]) == (1, 2, CHAIN[-1].digest.hex())
    assert "has 0" in tapestry("verify", out, *charter, code=1)
    assert "1 valid" in tapestry("sign", out, *charter, "--identity", place / "founder.key")
    assert json.loads(tapestry("verify", out, *charter, "--json"))["peers"] == list(SURVIVORS[1::2])
    position: ChainPosition = CHAIN[-1].after.position
    assert position.restarted(RUN, (out.read_bytes(),)).voter_set.vote_weights.total == 2


def test_restart_refuses_invalid_input(place: Path) -> None:
    out = place / "restart.json"
    charter = ("--charter", place / "charter.toml")
    state = ("--state", place / "state")
    assert "--state, --round, or both" in tapestry("new", out, *charter, *SURVIVORS, code=2)
    assert "does not exist" in tapestry("new", out, *charter, "--state", place / "none", *SURVIVORS, code=2)
    assert "twice" in tapestry("new", out, *charter, *state, *SURVIVORS, *SURVIVORS, code=1)
    assert "--peer" in tapestry("new", out, *charter, *state, "--peer", "me", code=2)
    assert "64 lowercase" in tapestry("new", out, *charter, "--round", 2, "--record", "ab", *SURVIVORS, code=1)
    assert not out.exists()
    tapestry("new", out, *charter, *state, *SURVIVORS)
    assert "exists already" in tapestry("new", out, *charter, *state, *SURVIVORS, code=2)
    assert "founders" in tapestry("sign", out, *charter, "--identity", place / "stranger.key", code=1)
    out.write_bytes(out.read_bytes().replace(b'"term":1', b'"term": 1'))
    assert "canonical" in tapestry("verify", out, *charter, code=1)


def test_restart_from_an_earlier_round_of_a_state_folder(place: Path) -> None:
    out = place / "restart.json"
    state = ("--charter", place / "charter.toml", "--state", place / "state")
    made = json.loads(tapestry("new", out, *state, "--round", 1, *SURVIVORS, "--json"))
    assert (made["term"], made["round"], made["record"]) == (1, 1, CHAIN[0].digest.hex())
    zero = json.loads(tapestry("new", place / "zero.json", *state, "--round", 0, *SURVIVORS, "--json"))
    assert (zero["round"], zero["record"]) == (0, "")
    assert "end at round 2: round 3 is not" in tapestry(
        "new", place / "x.json", *state, "--round", 3, *SURVIVORS, code=1
    )


@pytest.mark.parametrize("is_on_record", [False, True])
def test_run_with_an_amended_expiry_can_restart_after_the_original_expiry(tmp_path: Path, is_on_record: bool) -> None:
    run = Run(change_charter(CHARTER, run={"expires": CREATED_S + 10**6}))
    extended = make_amendment(run.rules, MEMBER_KEYS[:9], run={"expires": CREATED_S + 10**9})
    fleet = [peer_identity(number) for number in range(3)]
    documents = (extended,) if is_on_record else ()
    made = asyncio.run(make_round(run, initial_head(run), fleet, documents=documents))
    place = lay_out(tmp_path, run.charter, [made])
    out = place / "restart.json"
    charter = ("--charter", place / "charter.toml")
    argv = ("new", out, *charter, "--state", place / "state", *SURVIVORS)
    if not is_on_record:
        assert "has expired" in tapestry(*argv, code=1)
        assert not out.exists()
        (place / "state" / "governance" / "dropped.json").write_bytes(extended)
    tapestry(*argv)
    tapestry("sign", out, *charter, "--identity", place / "founder.key")
    assert json.loads(tapestry("verify", out, *charter, "--json"))["round"] == 1


def test_a_state_that_the_folder_lacks_is_named_with_a_warning(place: Path) -> None:
    def warning(name: str, *more: object) -> str:
        argv = ("charter", "restart", "new", place / name, "--charter", place / "charter.toml", *SURVIVORS, *more)
        result = CliRunner().invoke(app, [str(word) for word in argv])
        assert result.exit_code == 0, result.output
        return result.stderr

    state = ("--state", place / "state")
    after = CHAIN[0].after
    asyncio.run(DiskStore(place / "state").save_snapshot(1, after.vectors))
    assert not warning("held.json", *state, "--round", 1)
    assert "cannot restore round 2; the nearest earlier one is --round 1" in warning("gone.json", *state)
    assert "nothing shows that round 1" in warning("blind.json", "--round", 1, "--record", after.record_digest.hex())
