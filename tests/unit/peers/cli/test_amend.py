"""Members change a run's rules with `tapestry charter amend`, and exclude peers with `tapestry passport revoke`.

An *amendment* is a signed document that replaces the charter, and begins the next *epoch* of the rules. A *passport* is
a member's signed statement that a peer belongs to it, and a *revocation* withdraws passports. Here the charter has
three members, all of whom must sign an amendment or the revocation of a whole member.
"""

from pathlib import Path

import pytest

from swarm.charter import files, proposal
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.clock import unix_s
from tests.command_line import tapestry
from tests.governing import change_charter
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import small_charter
from tests.unit.peers.cli.invoking import expect_refusal, expect_usage_error, run_command, run_for_json

DAY_S = 86_400
PEER = peer_identity(1).peer_id
CHARTER = ("--charter", "charter.toml")
MEMBER_KEY_FILES = ("member0.key", "member1.key", "member2.key")
REASON = ("--reason", "the machine was stolen")


@pytest.fixture(autouse=True)
def working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a folder with keys, a charter that expires in a day, and edited.toml, which expires in nine."""
    monkeypatch.chdir(tmp_path)
    now_s = int(unix_s())
    charter = change_charter(
        small_charter(), members=small_charter().members[:3], run={"created": now_s - 10, "expires": now_s + DAY_S}
    )
    files.write(Path("charter.toml"), sign_charter(SignedCharter(charter=charter), MEMBER_KEYS[0]))
    edited = change_charter(charter, run={"expires": now_s + 9 * DAY_S})
    files.write(Path("edited.toml"), SignedCharter(charter=edited))
    for key, name in zip(MEMBER_KEYS, [*MEMBER_KEY_FILES, "stranger.key"], strict=False):
        key.save(Path(name))


def amend(subcommand: str, document: str = "first.json") -> list[str]:
    """Return the beginning of a command line that works on an amendment."""
    return ["charter", "amend", subcommand, document, *CHARTER]


def revoke(document: str, *, key: str) -> list[str]:
    """Return the beginning of a command line that writes a revocation, or adds a signature to it."""
    return ["passport", "revoke", document, *CHARTER, "--identity", key]


def issue_passport() -> None:
    """Let member 1 write passport.json for `PEER`."""
    holder = ("--peer", PEER, "--jurisdiction", "DE")
    tapestry("passport", "issue", "passport.json", *CHARTER, "--identity", "member1.key", *holder)


def expect_passport_refusal(*, revocation: str) -> str:
    return expect_refusal("passport", "verify", "passport.json", *CHARTER, "--documents", revocation)


@pytest.fixture
def amendment_digest() -> str:
    """The digest of first.json, an amendment to edited.toml that all members have signed."""
    report = run_for_json(*amend("new"), "--to", "edited.toml", "--reason", "a longer run")
    for key in MEMBER_KEY_FILES:
        tapestry(*amend("sign"), "--identity", key)
    return report["digest"]


def test_edited_charter_becomes_an_amendment_that_all_members_must_sign() -> None:
    report = run_for_json(*amend("new"), "--to", "edited.toml", "--reason", "a longer run", "--from-round", 4)
    assert report["epoch"] == 1
    assert report["from_round"] == 4
    assert report["threshold"] == 3
    assert report["signatures"] == 0

    for signatures, key in enumerate(MEMBER_KEY_FILES):
        assert f"has {signatures}" in expect_refusal(*amend("verify"))
        tapestry(*amend("sign"), "--identity", key)

    assert run_for_json(*amend("verify"))["signatures"] == 3
    assert "not the key" in expect_refusal(*amend("sign"), "--identity", "stranger.key")
    assert "exists already" in expect_usage_error(*amend("new"), "--to", "edited.toml", "--reason", "again")


def test_an_amendment_with_newer_fields_raises_the_needed_release_and_tells_its_signers() -> None:
    charter = change_charter(files.read(Path("charter.toml")).charter, needs="0.10")
    files.write(Path("newer.toml"), sign_charter(SignedCharter(charter=charter), MEMBER_KEYS[0]))
    files.write(Path("verified.toml"), SignedCharter(charter=change_charter(charter, reduce={"verified": True})))
    arguments = ("first.json", "--charter", "newer.toml")

    drafted = tapestry("charter", "amend", "new", *arguments, "--to", "verified.toml", "--reason", "to verify means")
    signed = tapestry("charter", "amend", "sign", *arguments, "--identity", "member0.key")
    report = run_for_json("charter", "amend", "sign", *arguments, "--identity", "member1.key")

    assert "must then run Tapestry 0.11" in drafted
    assert "must then run Tapestry 0.11" in signed
    assert report["needs"] == "0.11"


def test_charter_show_applies_an_amendment(amendment_digest: str) -> None:
    show = ("charter", "show", "charter.toml", "--documents", "first.json")

    report = run_for_json(*show)

    assert report["epoch"] == 1
    assert report["epoch_digest"] == amendment_digest
    assert report["charter"]["run"]["expires"] > unix_s() + 8 * DAY_S
    assert "epoch 1" in tapestry(*show)
    assert files.decode_toml(tapestry(*show, "--toml")) == files.read(Path("edited.toml"))


@pytest.mark.usefixtures("amendment_digest")
def test_a_second_amendment_builds_on_the_first() -> None:
    report = run_for_json(
        *amend("new", "second.json"), "--to", "edited.toml", "--reason", "next", "--documents", "first.json"
    )

    assert report["epoch"] == 2
    assert "those between are missing" in expect_refusal(*amend("verify", "second.json"))


@pytest.mark.parametrize("target", [("--passport", "passport.json"), ("--peer", PEER)], ids=["passport", "peer"])
def test_a_member_alone_revokes_its_own_passport_or_peer(target: tuple[str, str]) -> None:
    issue_passport()

    report = run_for_json(*revoke("revocation.json", key="member1.key"), *target, *REASON)

    assert report["threshold"] == 1
    assert "it is revoked" in expect_passport_refusal(revocation="revocation.json")
    tapestry("passport", "verify", "passport.json", *CHARTER)  # without the revocation it still passes


def test_revoking_a_member_takes_three_signatures_and_voids_its_passports() -> None:
    issue_passport()
    issuer = ("--member", MEMBER_KEYS[1].peer_id)

    # One signature is too few.
    tapestry(*revoke("revocation.json", key="member0.key"), *issuer, *REASON)
    assert "of 3 members" in expect_passport_refusal(revocation="revocation.json")

    # The others sign the same file, without naming the member again.
    assert "exists" in expect_usage_error(*revoke("revocation.json", key="member2.key"), *issuer)
    tapestry(*revoke("revocation.json", key="member2.key"))
    assert "3 valid signatures" in tapestry(*revoke("revocation.json", key="member1.key"))

    assert "it is revoked" in expect_passport_refusal(revocation="revocation.json")
    report = run_for_json("charter", "show", "charter.toml", "--documents", "revocation.json")
    assert report["epoch"] == 0
    assert len(report["revocations"]) == 1
    assert len(report["revocation_list"]) == 64  # a digest in hex


def test_revoking_a_member_by_name_claims_nothing_before_it_is_in_force() -> None:
    output = tapestry(*revoke("revocation.json", key="member0.key"), "--member", "M1", *REASON)

    assert "expel m1, and shut out all its peers" in output
    assert "not in force yet: 1 valid signatures, 3 needed" in output
    assert "`tapestry run sign INVITE --identity KEY revocation.json`" in output
    (document,) = proposal.decode(Path("revocation.json").read_bytes())
    assert document.revocation.key == MEMBER_KEYS[1].peer_id


def test_a_ban_of_several_peers_is_signed_offline() -> None:
    # A volunteer is a member of its own, so a ban names it with --member.
    for number in (1, 2):
        tapestry(*revoke(f"{number}.json", key="member0.key"), "--member", peer_identity(number).peer_id, *REASON)
    both = Path("both.json")
    both.write_bytes(Path("1.json").read_bytes() + Path("2.json").read_bytes())

    output = tapestry(*revoke("both.json", key="member1.key"))

    assert "2 valid signatures, 3 needed" in output
    assert "tapestry run sign" in output
    assert [len(document.signatures) for document in proposal.decode(both.read_bytes())] == [2, 2]


def test_in_an_open_run_revoking_a_peer_suggests_the_option_that_bans_a_volunteer() -> None:
    open_charter = change_charter(files.read(Path("charter.toml")).charter, admission={"kind": "open"})
    files.write(Path("open.toml"), sign_charter(SignedCharter(charter=open_charter), MEMBER_KEYS[0]))

    result = run_command(
        "passport", "revoke", "out.json", "--charter", "open.toml", "--identity", "member1.key", "--peer", PEER, *REASON
    )

    assert f"--member {PEER}" in " ".join(result.stderr.split())


def test_amend_refuses_missing_files_and_a_change_of_the_model() -> None:
    other_model = change_charter(files.read(Path("charter.toml")).charter, model={"parameters": 5})
    files.write(Path("other-model.toml"), SignedCharter(charter=other_model))
    new = (*amend("new", "out.json"), "--reason", "x")

    assert "--to" in expect_usage_error(*new, "--to", "none.toml")
    assert "changes model" in expect_refusal(*new, "--to", "other-model.toml")
    assert "does not exist" in expect_usage_error(*new, "--to", "edited.toml", "--documents", "none.json")
    assert not Path("out.json").exists()


def test_revoke_needs_a_target_a_reason_and_a_members_key() -> None:
    assert "say what" in expect_usage_error(*revoke("out.json", key="member1.key"), *REASON)
    assert "reason" in expect_refusal(*revoke("out.json", key="member1.key"), "--peer", PEER)
    assert "not the key of a member" in expect_refusal(*revoke("out.json", key="stranger.key"), "--peer", PEER, *REASON)
    assert not Path("out.json").exists()
