"""The signed documents of an earlier release still verify, and give the same run id, members and rules."""

import json

from typer.testing import CliRunner

from peers.cli.app import app
from swarm.charter import files, passport
from swarm.charter.admission import Admitted, Reason, Refused
from swarm.charter.epochs import Rules, apply_document, digest_of
from swarm.charter.signing import verify_charter
from swarm.sovereignty.files.labelling import label_folder
from swarm.sovereignty.policy import read_policy
from tests.compat.released.stored import PEERS, StoredRelease

DAY_S = 86_400


def under_its_documents(stored: StoredRelease) -> Rules:
    """Return the rules after applying the release's amendment and revocation."""
    rules = Rules.genesis(stored.run.charter)
    for name in ("amendment", "revocation"):
        rules = apply_document(rules, (stored.folder / f"{name}.json").read_bytes())
    return rules


def test_charter_verifies_and_encodes_as_in_the_release(stored: StoredRelease) -> None:
    result = CliRunner().invoke(app, ["charter", "verify", str(stored.charter_path), "--json"])
    assert result.exit_code == 0, result.output
    expected = stored.expected("charter")
    assert expected["valid"]
    assert expected.items() <= json.loads(result.stdout).items()
    signed = files.read(stored.charter_path)
    assert verify_charter(signed) == stored.run.charter
    assert files.encode_toml(signed) == stored.charter_path.read_text(), "today's code spells it in another way"


def test_amendment_and_revocation_are_in_force_as_they_were(stored: StoredRelease) -> None:
    rules = under_its_documents(stored)
    (told,) = stored.logged_events("state1", "RulesInForce")
    assert (rules.epoch, len(rules.revoked.entries)) == (told["epoch"], told["revocations"]) == (1, 1)
    digests = {event["digest"] for event in stored.logged_events("state1", "DocumentTaken")}
    assert digests == {digest_of((stored.folder / f"{name}.json").read_bytes()) for name in ("amendment", "revocation")}
    assert rules.run_id == stored.run.id
    assert rules.charter != stored.run.charter


def test_passports_are_admitted_or_revoked_as_in_the_release(stored: StoredRelease) -> None:
    genesis = Rules.genesis(stored.run.charter)
    now_s = stored.run.charter.run.created + DAY_S
    read = {path.stem: passport.decode(path.read_bytes()) for path in (stored.folder / "keys").glob("*.pass")}
    assert read.keys() == {*PEERS.values(), "spare"}
    for signed in read.values():
        assert isinstance(genesis.admit(signed, signed.payload.peer_id, now_s), Admitted)
    rules = under_its_documents(stored)
    for state, name in PEERS.items():
        assert isinstance(rules.admit(read[name], stored.peers[state].peer_id, now_s), Admitted)
    withdrawn = read["spare"]
    assert rules.admit(withdrawn, withdrawn.payload.peer_id, now_s) == Refused(Reason.REVOKED)


def test_policies_label_the_same_files_under_the_same_digests(stored: StoredRelease) -> None:
    for state in PEERS:
        data = stored.of(state).data
        policy = read_policy(data / "policy.toml")
        (event,) = stored.logged_events(state, "PolicyInForce")
        assert policy.digest == event["policy"]
        labelled = {file.path.name: file.dataset.name for file in label_folder(data, policy)}
        assert labelled == {path.name: path.stem for path in data.glob("*.txt")}
