"""Tests that the signed documents of each earlier release still verify, and give the same run id, members and rules.

The `stored` fixture has the files of a small run that the release wrote. Besides its charter, that run has one
amendment, and one revocation of the passport "spare".
"""

from swarm.charter import files, passport
from swarm.charter.admission import Admitted, Reason, Refused
from swarm.charter.epochs import Rules, apply_document, digest_of
from swarm.charter.signing import verify_charter
from swarm.sovereignty.files.labelling import label_folder
from swarm.sovereignty.policy import read_policy
from tests.compat.released.stored import PEERS, StoredRelease
from tests.processes.commands import run_json

DAY_S = 86_400


def read_amendment_and_revocation(stored: StoredRelease) -> list[bytes]:
    return [(stored.folder / name).read_bytes() for name in ("amendment.json", "revocation.json")]


def final_rules(stored: StoredRelease) -> Rules:
    """Return the run's rules after its amendment and its revocation."""
    rules = Rules.genesis(stored.run.charter)
    for document in read_amendment_and_revocation(stored):
        rules = apply_document(rules, document)
    return rules


def test_charter_verify_reports_what_the_release_reported(stored: StoredRelease) -> None:
    expected = stored.expected("charter")
    assert expected["valid"]

    report = run_json("charter", "verify", stored.charter_path)

    assert expected.items() <= report.items()


def test_charter_verifies_and_is_written_again_as_the_same_text(stored: StoredRelease) -> None:
    signed = files.read(stored.charter_path)

    assert verify_charter(signed) == stored.run.charter
    assert files.encode_toml(signed) == stored.charter_path.read_text()


def test_amendment_and_revocation_are_in_force_as_they_were(stored: StoredRelease) -> None:
    (logged,) = stored.logged_events("state1", "RulesInForce")

    rules = final_rules(stored)

    assert rules.epoch == logged["epoch"] == 1
    assert len(rules.revoked.entries) == logged["revocations"] == 1
    assert rules.run_id == stored.run.id
    assert rules.charter != stored.run.charter


def test_amendment_and_revocation_keep_their_digests(stored: StoredRelease) -> None:
    logged_digests = {event["digest"] for event in stored.logged_events("state1", "DocumentTaken")}

    assert {digest_of(document) for document in read_amendment_and_revocation(stored)} == logged_digests


def test_passports_are_admitted_or_revoked_as_in_the_release(stored: StoredRelease) -> None:
    now_s = stored.run.charter.run.created + DAY_S
    passports = {path.stem: passport.decode(path.read_bytes()) for path in (stored.folder / "keys").glob("*.pass")}
    assert passports.keys() == {*PEERS.values(), "spare"}

    # The founding rules admit all of them.
    founding_rules = Rules.genesis(stored.run.charter)
    for signed in passports.values():
        assert isinstance(founding_rules.admit(signed, signed.payload.peer_id, now_s), Admitted)

    # The final rules admit all but the revoked one.
    rules = final_rules(stored)
    for state, name in PEERS.items():
        assert isinstance(rules.admit(passports[name], stored.peers[state].peer_id, now_s), Admitted)
    revoked = passports["spare"]
    assert rules.admit(revoked, revoked.payload.peer_id, now_s) == Refused(Reason.REVOKED)


def test_policies_label_the_same_files_under_the_same_digests(stored: StoredRelease) -> None:
    for state in PEERS:
        data = stored.of(state).data
        (logged,) = stored.logged_events(state, "PolicyInForce")

        policy = read_policy(data / "policy.toml")

        assert policy.digest == logged["policy"]
        data_set_by_file = {file.path.name: file.dataset.name for file in label_folder(data, policy)}
        assert data_set_by_file == {path.name: path.stem for path in data.glob("*.txt")}, "NAME.txt is data set NAME"
