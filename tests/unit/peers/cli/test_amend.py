"""Amending and revoking as members type it, from an edited charter to documents that peers follow."""

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from peers.cli.app import app
from swarm.charter import files, proposal
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.clock import unix_s
from tests.governing import change_charter
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import small_charter

MEMBERS = MEMBER_KEYS[:3]
PEER = peer_identity(1).peer_id
DAY_S = 86_400


def tapestry(*words: object, code: int = 0) -> str:
    """Runs a command; returns its output, or the message of its failure."""
    result = CliRunner().invoke(app, [str(word) for word in words])
    assert result.exit_code == code, result.output
    if code:
        assert result.stderr.startswith("tapestry: ")
        assert result.stderr.count("\n") == 1
    return result.stderr if code else result.stdout


@pytest.fixture
def place(tmp_path: Path) -> Path:
    """A folder with a signed, unexpired charter of three members, an edited copy of it, and keys."""
    now_s = int(unix_s())
    charter = change_charter(
        small_charter(), members=small_charter().members[:3], run={"created": now_s - 10, "expires": now_s + DAY_S}
    )
    files.write(tmp_path / "charter.toml", sign_charter(SignedCharter(charter=charter), MEMBER_KEYS[0]))
    edited = change_charter(charter, run={"expires": now_s + 9 * DAY_S})
    files.write(tmp_path / "edited.toml", SignedCharter(charter=edited))
    for number in range(4):
        MEMBER_KEYS[number].save(tmp_path / f"{number}.key")
    return tmp_path


def test_edited_charter_becomes_an_amendment_and_a_second_can_follow(place: Path) -> None:
    rules = ("--charter", place / "charter.toml")
    out = place / "first.json"
    new = ("charter", "amend", "new", out, *rules, "--to", place / "edited.toml")
    made = json.loads(tapestry(*new, "--reason", "a longer run", "--from-round", 4, "--json"))
    assert (made["epoch"], made["from_round"], made["threshold"], made["signatures"]) == (1, 4, 3, 0)
    for number in range(3):
        assert "has " in tapestry("charter", "amend", "verify", out, *rules, code=1)
        tapestry("charter", "amend", "sign", out, *rules, "--identity", place / f"{number}.key")
    assert json.loads(tapestry("charter", "amend", "verify", out, *rules, "--json"))["signatures"] == 3
    assert "not the key" in tapestry("charter", "amend", "sign", out, *rules, "--identity", place / "3.key", code=1)
    assert "exists already" in tapestry(*new, "--reason", "again", code=2)

    held = ("--documents", out)
    shown = json.loads(tapestry("charter", "show", place / "charter.toml", *held, "--json"))
    assert shown["epoch"] == 1
    assert shown["epoch_digest"] == made["digest"]
    assert shown["charter"]["run"]["expires"] > unix_s() + 8 * DAY_S
    assert "epoch 1" in tapestry("charter", "show", place / "charter.toml", *held)
    in_force = files.decode_toml(tapestry("charter", "show", place / "charter.toml", *held, "--toml"))
    assert in_force == files.read(place / "edited.toml")
    second = place / "second.json"
    next_one = ("charter", "amend", "new", second, *rules, "--to", place / "edited.toml", "--reason", "next")
    assert json.loads(tapestry(*next_one, *held, "--json"))["epoch"] == 2
    assert "those between are missing" in tapestry("charter", "amend", "verify", second, *rules, code=1)


def test_revoking_a_passport_a_peer_and_a_member(place: Path) -> None:
    rules = ("--charter", place / "charter.toml")
    passport = place / "passport.json"
    issue = ("passport", "issue", passport, *rules, "--identity", place / "1.key", "--peer", PEER)
    tapestry(*issue, "--jurisdiction", "DE")
    why = ("--reason", "the machine was stolen")
    for name, scope in (("one", ("--passport", passport)), ("peer", ("--peer", PEER))):
        out = place / f"{name}.json"
        made = ("passport", "revoke", out, *rules, "--identity", place / "1.key", *scope, *why)
        assert json.loads(tapestry(*made, "--json"))["threshold"] == 1
        assert "it is revoked" in tapestry("passport", "verify", passport, *rules, "--documents", out, code=1)
    tapestry("passport", "verify", passport, *rules)

    out = place / "member.json"
    member = ("--member", MEMBERS[1].peer_id)
    by = ("passport", "revoke", out, *rules, "--identity")
    tapestry(*by, place / "0.key", *member, *why)
    assert "of 3 members" in tapestry("passport", "verify", passport, *rules, "--documents", out, code=1)
    assert "exists" in tapestry(*by, place / "2.key", *member, code=2)
    tapestry(*by, place / "2.key")
    assert "3 valid signatures" in tapestry(*by, place / "1.key")
    assert "it is revoked" in tapestry("passport", "verify", passport, *rules, "--documents", out, code=1)
    shown = json.loads(tapestry("charter", "show", place / "charter.toml", "--documents", out, "--json"))
    assert shown["epoch"] == 0
    assert len(shown["revocations"]) == 1
    assert len(shown["revocation_list"]) == 64


def test_a_ban_of_several_peers_is_signed_offline(place: Path) -> None:
    rules = ("--charter", place / "charter.toml")
    both = place / "both.json"
    for number in (1, 2):
        banned = ("--member", peer_identity(number).peer_id, "--reason", "noise")
        tapestry("passport", "revoke", place / f"{number}.json", *rules, "--identity", place / "0.key", *banned)
    both.write_bytes((place / "1.json").read_bytes() + (place / "2.json").read_bytes())
    output = tapestry("passport", "revoke", both, *rules, "--identity", place / "1.key")
    assert "2 valid signatures, 3 needed" in output
    assert "tapestry run sign" in output
    assert [len(each.signatures) for each in proposal.decode(both.read_bytes())] == [2, 2]


def test_a_revocation_that_cannot_ban_a_volunteer_says_so(place: Path) -> None:
    charter = change_charter(files.read(place / "charter.toml").charter, admission={"kind": "open"})
    files.write(place / "open.toml", sign_charter(SignedCharter(charter=charter), MEMBER_KEYS[0]))
    argv = ("passport", "revoke", place / "out.json", "--charter", place / "open.toml", "--identity", place / "1.key")
    result = CliRunner().invoke(app, [*map(str, argv), "--peer", PEER, "--reason", "noise"])
    assert result.exit_code == 0
    assert f"--member {PEER}" in " ".join(result.stderr.split())


def test_amend_and_revoke_refuse_invalid_input(place: Path) -> None:
    rules = ("--charter", place / "charter.toml")
    out = place / "out.json"
    new = ("charter", "amend", "new", out, *rules, "--reason", "x")
    assert "--to" in tapestry(*new, "--to", place / "none.toml", code=2)
    bent = change_charter(files.read(place / "charter.toml").charter, model={"parameters": 5})
    files.write(place / "bent.toml", SignedCharter(charter=bent))
    assert "changes model" in tapestry(*new, "--to", place / "bent.toml", code=1)
    assert "does not exist" in tapestry(*new, "--to", place / "edited.toml", "--documents", place / "no", code=2)
    revoke = ("passport", "revoke", out, *rules, "--identity", place / "1.key")
    assert "say what" in tapestry(*revoke, "--reason", "x", code=2)
    assert "reason" in tapestry(*revoke, "--peer", PEER, code=1)
    foreign = ("passport", "revoke", out, *rules, "--identity", place / "3.key", "--peer", PEER, "--reason", "x")
    assert "not the key of a member" in tapestry(*foreign, code=1)
    assert not out.exists()
