"""The report of `tapestry audit verify` says who received what, and names only what signed documents support."""

import json
import shutil
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from peers.tools.audit.kinds import describe_kind
from peers.tools.audit.run_changes import describe_restart
from peers.tools.lineage.folder_history import read_history
from peers.tools.lineage.history import read_run
from swarm.charter import epochs, files
from swarm.charter import passport as passports
from swarm.charter.epochs import Rules
from swarm.charter.key_change import KeyHistory
from swarm.charter.passport import SignedPassport
from swarm.charter.proposal import new_key_change
from swarm.charter.restart import Restart, Retraining
from swarm.identity.peer_id import PeerId
from swarm.net import invite, wire
from swarm.net.link_trial import LOADS_BYTES
from swarm.node.discovery.server_book import ServerBook
from swarm.sovereignty.gaps import Gap
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger
from swarm.sovereignty.permit import Decision, Kind, basis_of
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.withdrawn import WITHDRAWAL_ENTRY, WithdrawnData, add_withdrawn
from swarm.storage import passport_log
from swarm.storage.passport_log import PASSPORTS_NAME, PassportLog, read_passports
from tests.legacy_charters import legacy_charter
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.peers.cli.audit_command import run_audit
from tests.unit.peers.cli.invoking import expect_usage_error, run_for_json
from tests.unit.peers.tools.lineage.state_folders import SECRET_NAME, write_state_folder
from tests.unit.peers.tools.lineage.withdrawn_run import CLEAN_ROUND, WithdrawnRun

STRANGER = peer_identity(40).peer_id
MARKUP = "<script>alert(1)</script>\x1b[2J"


class Page(HTMLParser):
    """The tags and the text of a page."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.tags: set[str] = set()
        self.text = ""
        self.feed(path.read_text("utf-8"))

    def handle_starttag(self, tag: str, attrs: object) -> None:
        self.tags.add(tag)

    def handle_data(self, data: str) -> None:
        self.text += data


@pytest.fixture(scope="module")
def original_state(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("run") / "state"
    write_state_folder(folder, rounds=2)
    return folder


@pytest.fixture
def state(original_state: Path, tmp_path: Path) -> Path:
    """A peer's state folder after two rounds, which a test may change."""
    return Path(shutil.copytree(original_state, tmp_path / "state"))


def send(state: Path, recipient: str, kind: Kind, payload: bytes = b"x", at_s: float = CREATED_S) -> None:
    with Ledger(state / LEDGER_NAME, lambda: at_s) as ledger:
        ledger.record(recipient, kind, payload, "protocol")


def note(state: Path, line: str, at_s: float = CREATED_S) -> None:
    with Ledger(state / LEDGER_NAME, lambda: at_s) as ledger:
        ledger.note(b"", line)


def issue_passport(state: Path, peer: PeerId, lifetime_s: int) -> SignedPassport:
    charter = files.read(state / "charter.toml").charter
    return passports.issue(MEMBER_KEYS[1], charter, peer, "DE", CREATED_S + lifetime_s, CREATED_S)


def find_recipient(state: Path, recipient: str) -> dict[str, Any]:
    recipients = run_for_json("audit", "verify", state)["report"]["recipients"]
    return next(entry for entry in recipients if entry["id"] == recipient)


def test_records_name_the_members_and_countries_and_no_byte_is_lost(state: Path) -> None:
    document = run_for_json("audit", "verify", state)

    report = document["report"]
    peers = [recipient for recipient in report["recipients"] if recipient["role"] == "peer"]
    assert report["member"] == "m0"
    assert {(peer["member"], *peer["countries"]) for peer in peers} == {("m1", "DE"), ("m2", "DE")}
    assert sum(sent["bytes"] for sent in report["kinds"]) == sum(document["bytes"].values())
    for recipient in report["recipients"]:
        assert sum(recipient["bytes"].values()) == document["recipients"][recipient["id"]]
    assert {data["name"] for data in report["data"]} == {"manuals", SECRET_NAME}


@pytest.mark.parametrize(
    ("lifetime_s", "role", "countries"), [(10**7, "peer", ["DE"]), (passports.VISIT_S, "visitor", [])]
)
def test_a_caller_is_named_by_its_passport_but_a_commands_country_is_unknown(
    state: Path, lifetime_s: int, role: str, countries: list[str]
) -> None:
    PassportLog(state).keep(issue_passport(state, STRANGER, lifetime_s))
    send(state, STRANGER, Kind.STATE)

    recipient = find_recipient(state, STRANGER)

    assert (recipient["role"], recipient["member"], recipient["countries"]) == (role, "m1", countries)


def test_an_edited_passport_names_nobody(state: Path) -> None:
    signed = issue_passport(state, STRANGER, 10**7)
    edited = replace(signed, payload=replace(signed.payload, member="m2"))
    (state / PASSPORTS_NAME).write_bytes(b"torn\n" + passports.encode(edited))
    send(state, STRANGER, Kind.STATE)

    assert find_recipient(state, STRANGER)["role"] == "unknown"
    assert "an unidentified machine, country unknown" in run_audit("verify", state).stdout


def test_the_invites_server_has_an_address_but_no_member_or_country(state: Path) -> None:
    run_id = run_for_json("audit", "verify", state)["report"]["run_id"]
    address = f"/ip4/127.0.0.1/tcp/31337/p2p/{STRANGER}"
    (state / "invite").write_text(invite.encode(invite.Invite(run_id, (address,))))
    send(state, STRANGER, Kind.REQUEST)

    server = find_recipient(state, STRANGER)

    assert (server["role"], server["member"], server["countries"]) == ("server", "", [])
    assert "reached at 127.0.0.1 (port 31337);" in server["basis"]


def test_a_moved_server_has_its_new_and_its_former_address(state: Path) -> None:
    run_id = run_for_json("audit", "verify", state)["report"]["run_id"]
    for host in ("192.0.2.1", "192.0.2.2"):
        statement = wire.ServerAddresses(run_id, (f"/ip4/{host}/tcp/80/p2p/{STRANGER}",))
        ServerBook(state).learn(wire.seal(peer_identity(40), statement), run_id)
    send(state, STRANGER, Kind.REQUEST)

    basis = find_recipient(state, STRANGER)["basis"]

    assert basis.startswith("reached at 192.0.2.2 (port 80), and before it moved at 192.0.2.1 (port 80);")


def test_a_machine_that_a_replaced_key_admitted_is_not_vouched_for(withdrawn_run: WithdrawnRun, tmp_path: Path) -> None:
    state = shutil.copytree(withdrawn_run.before, tmp_path / "state")
    PassportLog(state).keep(issue_passport(state, STRANGER, 10**7))
    rules = Rules.genesis(files.read(state / "charter.toml").charter)
    history = KeyHistory(rules.charter.members[1])
    own_peer = peer_identity(1).peer_id
    for recipient in (STRANGER, own_peer):
        send(state, recipient, Kind.STATE)
    change = new_key_change(rules, history, MEMBER_KEYS[1], key=peer_identity(41), peers=[own_peer], term=0)
    (state / "governance/key-change.json").write_bytes(epochs.encode(change))

    output = run_audit("verify", state).stdout

    assert "The key with which m1 admits its machines was replaced" in output
    assert "a key that m1 has since replaced" in find_recipient(state, STRANGER)["basis"]
    assert find_recipient(state, own_peer)["basis"] == "passport signed by m1"


def test_a_restart_is_dated_by_the_first_update_of_its_term(withdrawn_run: WithdrawnRun, tmp_path: Path) -> None:
    state = shutil.copytree(withdrawn_run.retrained, tmp_path / "state")
    new_term = read_history(read_run(state, None), state).term
    for term, round_number, at_s in ((0, CLEAN_ROUND + 1, CREATED_S), (new_term, CLEAN_ROUND + 2, CREATED_S + 600)):
        note(state, Decision("permit", "update", round_number, Reason.ALLOWED, "", basis_of(b"1", term, 1)).line, at_s)

    send(state, STRANGER, Kind.REQUEST, at_s=CREATED_S + 900)

    withdrawal, restart = run_for_json("audit", "verify", state, "--html", state / "report.html")["report"]["changes"]

    assert (restart["kind"], restart["by_s"]) == ("restart", CREATED_S + 600)
    assert "m1 has withdrawn a data set" in withdrawal["text"]
    assert "The run has since gone back before the first round that used it" in withdrawal["text"]
    assert f"from the model of round {CLEAN_ROUND}" in Page(state / "report.html").text


def test_a_rollback_names_only_withdrawals_that_a_member_has_signed(withdrawn_run: WithdrawnRun) -> None:
    retraining = Retraining(withdrawals=(withdrawn_run.withdrawal.id,), tokens=1, seconds=1)
    rollback = Restart(run_id="", term=1, round=0, record="", peers=(), undoes=4, retraining=retraining)
    run = read_run(withdrawn_run.before, None)
    rules_before = read_history(run, withdrawn_run.before).end.rules
    rules_after = read_history(run, withdrawn_run.refused).end.rules

    assert "at least 4 later rounds. Copies" in describe_restart(rollback, rules_before)
    assert "retrain without data that was withdrawn by m1." in describe_restart(rollback, rules_after)


def test_only_zeros_count_as_filler(state: Path) -> None:
    size_bytes = LOADS_BYTES[0]
    filler = wire.encode(wire.Load(memoryview(bytes(size_bytes)), 1))
    not_filler = wire.encode(wire.Load(memoryview(b"a" * size_bytes), 1))
    for payload in (filler, filler, not_filler):
        send(state, STRANGER, Kind.CONTROL, payload)

    assert find_recipient(state, STRANGER)["bytes"] == {"filler": 2 * len(filler), "control": len(not_filler)}


def test_every_kind_is_explained_and_updates_are_called_masked_only_if_they_are() -> None:
    for kind in set(Kind) - {Kind.DECISION}:
        assert describe_kind(kind, is_masked=None).meaning
    assert "masks hide" in describe_kind(Kind.UPDATE, is_masked=True).meaning
    assert "does not mask" in describe_kind(Kind.UPDATE, is_masked=False).meaning


def test_refusals_of_the_policy_are_counted(state: Path) -> None:
    for round_number in (3, 4):
        note(state, Decision("denied", "update", round_number, Reason.NOT_MASKED, "").line)

    assert "present to hide it in a sum. This happened 2 times." in run_audit("verify", state).stdout


def test_a_gap_is_an_event_and_qualifies_the_first_sentence(state: Path) -> None:
    gap = Gap(kept_entries=5, signed_entries=9, first_round=3, last_round=6, since_s=CREATED_S, until_s=CREATED_S + 60)
    note(state, gap.line)

    document = run_for_json("audit", "verify", state, "--html", state / "report.html")

    assert [event["kind"] for event in document["report"]["events"]] == ["gap"]
    assert "cannot rule it out" in document["summary"]
    assert f"This report lacks {gap.description}" in Page(state / "report.html").text


def test_only_those_who_got_the_model_share_a_row(state: Path) -> None:
    send(state, STRANGER, Kind.STATE)
    send(state, peer_identity(41).peer_id, Kind.CHARTER)

    assert "2 unidentified machines" not in run_audit("verify", state).stdout


def test_the_ledger_clears_withdrawn_data_that_no_update_was_made_from(state: Path) -> None:
    add_withdrawn(state, WithdrawnData(id="a" * 64, salt=b"", at=CREATED_S, kind="file", name="/never/read.txt"))

    assert "has no update that this machine made from it" in run_audit("verify", state).stdout


def test_a_withdrawal_is_an_event_that_claims_no_retraining_without_a_record(state: Path) -> None:
    withdrawn = WithdrawnData(id="a" * 64, salt=b"", at=CREATED_S, kind="dataset", name="manuals")
    add_withdrawn(state, withdrawn)
    assert "The ledger does not confirm this yet" in run_audit("verify", state).stdout
    note(state, WITHDRAWAL_ENTRY + withdrawn.id)

    (event,) = run_for_json("audit", "verify", state)["report"]["events"]

    assert event["kind"] == "withdrawal"
    assert 'withdrew the data set "manuals". This machine trains on it no more' in event["text"]
    assert "still depends on it, from round 1 on" in event["text"]


def test_markup_and_impossible_times_in_a_ledger_stay_text(state: Path, tmp_path: Path) -> None:
    send(state, f"https://{MARKUP}", Kind.FIGURES, at_s=1e15)
    note(state, f"sandbox/{MARKUP}")

    output = run_audit("verify", state, "--html", tmp_path / "report.html").stdout

    page = Page(tmp_path / "report.html")
    assert "\x1b" not in output + page.text
    assert "https://<script>alert(1)</script>" in page.text
    assert "m1 in Germany" in page.text
    assert page.tags.isdisjoint({"script", "img", "a", "iframe"})


def test_a_page_overwrites_nothing(state: Path) -> None:
    ledger = (state / LEDGER_NAME).read_bytes()

    expect_usage_error("audit", "verify", state, "--html", state / LEDGER_NAME)

    assert (state / LEDGER_NAME).read_bytes() == ledger


def test_an_edited_ledger_gets_a_page_with_its_faults_and_no_figures(state: Path, tmp_path: Path) -> None:
    lines = (state / LEDGER_NAME).read_bytes().splitlines(keepends=True)
    (state / LEDGER_NAME).write_bytes(b"".join(lines[:2] + lines[3:]))

    output = run_audit("verify", state, "--html", tmp_path / "report.html", "--json", code=1).stdout

    page = Page(tmp_path / "report.html")
    assert json.loads(output)["report"] is None
    assert "entries 2 to 2 are missing" in page.text
    assert "table" not in page.tags


def test_a_public_export_reveals_no_recipient_and_no_data_set(state: Path) -> None:
    run_audit("export", state, "--out", state / "export.jsonl")

    report = run_for_json("audit", "verify", state / "export.jsonl", "--html", state / "report.html")["report"]

    assert [recipient["role"] for recipient in report["recipients"]] == ["hidden"]
    assert SECRET_NAME not in Page(state / "report.html").text


def test_one_member_cannot_fill_the_file_of_passports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passport_log, "MAX_PER_MEMBER", 2)
    charter = legacy_charter(3)

    for member, peer in ((0, 10), (0, 10), (0, 11), (0, 12), (1, 13)):
        signed = passports.issue(MEMBER_KEYS[member], charter, peer_identity(peer).peer_id, "DE", 10**10, CREATED_S)
        PassportLog(tmp_path).keep(signed)

    kept = [passports.decode(data).payload.peer_id for data in read_passports(tmp_path)]
    assert kept == [peer_identity(number).peer_id for number in (10, 11, 13)]
