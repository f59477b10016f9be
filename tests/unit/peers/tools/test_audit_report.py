"""The report of `tapestry audit verify` says who received what, and names only what signed documents support."""

import json
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from peers.tools.audit.kinds import describe_kind
from swarm.charter import files
from swarm.charter import passport as passports
from swarm.charter.passport import SignedPassport
from swarm.identity.peer_id import PeerId
from swarm.net import invite, wire
from swarm.net.link_trial import LOADS_BYTES
from swarm.sovereignty.gaps import Gap
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger
from swarm.sovereignty.permit import Decision, Kind
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.withdrawn import WITHDRAWAL_ENTRY, WithdrawnData, add_withdrawn
from swarm.storage import passport_log
from swarm.storage.passport_log import PASSPORTS_NAME, PassportLog, read_passports
from tests.simulation import CREATED_S, MEMBER_KEYS, make_charter, peer_identity
from tests.unit.peers.cli.audit_command import run_audit
from tests.unit.peers.cli.invoking import expect_usage_error, run_for_json
from tests.unit.peers.tools.lineage.state_folders import SECRET_NAME, write_state_folder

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


@pytest.fixture
def state(tmp_path: Path) -> Path:
    write_state_folder(tmp_path / "state", rounds=2)
    return tmp_path / "state"


def send(state: Path, recipient: str, kind: Kind, payload: bytes = b"x", at_s: float = CREATED_S) -> None:
    with Ledger(state / LEDGER_NAME, lambda: at_s) as ledger:
        ledger.record(recipient, kind, payload, "protocol")


def note(state: Path, line: str) -> None:
    with Ledger(state / LEDGER_NAME, lambda: CREATED_S) as ledger:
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
    assert "127.0.0.1" in server["basis"]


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


def test_a_withdrawal_is_an_event_that_claims_no_retraining_without_a_record(state: Path) -> None:
    withdrawn = WithdrawnData(id="a" * 64, salt=b"", at=CREATED_S, kind="dataset", name="manuals")
    add_withdrawn(state, withdrawn)
    assert "The ledger does not confirm this yet" in run_audit("verify", state).stdout
    note(state, WITHDRAWAL_ENTRY + withdrawn.id)

    (event,) = run_for_json("audit", "verify", state)["report"]["events"]

    assert event["kind"] == "withdrawal"
    assert 'withdrew the data set "manuals". This machine trains on it no more' in event["text"]
    assert "No record on file shows" in event["text"]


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
    charter = make_charter(3)

    for member, peer in ((0, 10), (0, 10), (0, 11), (0, 12), (1, 13)):
        signed = passports.issue(MEMBER_KEYS[member], charter, peer_identity(peer).peer_id, "DE", 10**10, CREATED_S)
        PassportLog(tmp_path).keep(signed)

    kept = [passports.decode(data).payload.peer_id for data in read_passports(tmp_path)]
    assert kept == [peer_identity(number).peer_id for number in (10, 11, 13)]
