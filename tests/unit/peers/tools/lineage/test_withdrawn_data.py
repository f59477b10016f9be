"""Tests what exports, their lineage and exit bundles say and prove about data that a member has withdrawn.

`withdrawn_run` has a peer's state folder from before the withdrawal, from a run that was not retrained, and from one
that was. The *evidence* is the file of signed records that goes with a model of such a run.
"""

import asyncio
import errno
import json
import os
import shutil
import tarfile
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from msgspec.structs import replace
from typer.testing import CliRunner

from peers.cli.app import app
from peers.cli.start.hosting import _copy_model
from peers.founding.withdrawn_data import withdrawn_data_warnings
from peers.provenance.statement import Lineage
from peers.provenance.subjects import STATEMENT_NAME
from peers.tools.cli.export import final_model
from peers.tools.cli.run_withdraw import _give_to_stopped_peers
from peers.tools.lineage.history import read_run
from peers.tools.lineage.sign import write_statement
from peers.tools.lineage.withdrawal_evidence import EVIDENCE_NAME, EvidenceFile
from swarm import events
from swarm.chain.position import stored_end
from swarm.charter import epochs
from swarm.charter.revocation import SignedRevocation
from swarm.node.cleanup import Cleanup
from swarm.node.lifecycle.export_log import FOLDER_VARIABLE
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import LEDGER_NAME, Ledger
from swarm.sovereignty.sessions import begin_session
from swarm.sovereignty.withdrawn import WithdrawnData, add_withdrawn, read_withdrawn
from swarm.storage.store import DiskStore
from tests.command_line import tapestry
from tests.simulation import MEMBER_KEYS
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY, make_data_used, write_state_folder
from tests.unit.peers.tools.lineage.statements import flip_bit, read_lineage
from tests.unit.peers.tools.lineage.withdrawn_run import (
    CLEAN_ROUND,
    FIRST_AFFECTED,
    LAST_ROUND,
    OWNER,
    ROUND_BEFORE_WITHDRAWAL,
    WithdrawnRun,
    sign_withdrawal,
)

WRONG_USAGE = 2


def export(state: Path, out: Path, *options: object) -> Path:
    tapestry("export", state, "--out", out, *options)
    return out


def export_and_sign(state: Path, key: Path, *options: object) -> Path:
    model = export(state, key.with_name(f"model-{state.name}"))
    tapestry("lineage", "sign", model, "--state", state, "--identity", key, *options)
    return model


def verify(model: Path, *options: object) -> dict[str, Any]:
    """Return the verdict on a model whose lineage is true. The command must fail exactly if the model is affected."""
    result = CliRunner().invoke(app, ["lineage", "verify", str(model), "--json", *map(str, options)])
    assert result.stdout, result.stderr
    verdict = json.loads(result.stdout)
    assert result.exit_code == int(verdict["affected"]), result.stderr
    return verdict


def effects(report: dict[str, Any]) -> list[str]:
    return [entry["effect"] for entry in report["withdrawals"]]


def read_evidence_file(model: Path) -> EvidenceFile:
    return msgspec.msgpack.decode((model / EVIDENCE_NAME).read_bytes(), type=EvidenceFile)


def change_evidence(model: Path, **fields: object) -> None:
    (model / EVIDENCE_NAME).write_bytes(msgspec.msgpack.encode(replace(read_evidence_file(model), **fields)))


def sign_again(model: Path, **fields: object) -> None:
    """Give the model's present files a valid signature, under a lineage with these fields changed."""
    lineage: Lineage = replace(read_lineage(model / STATEMENT_NAME), **fields)
    write_statement(model, lineage, OWN_IDENTITY)


def with_document(state: Path, folder: Path, document: bytes) -> Path:
    """Return a copy of a state folder that also holds a governance document."""
    shutil.copytree(state, folder)
    (folder / "governance" / "other.json").write_bytes(document)
    return folder


def record_session(state: Path, member: str) -> list[str]:
    """Record that the folder's peer trains on manuals and letters, and return the public ids of both."""
    data = [make_data_used(name, Label.OPEN) for name in ("manuals", "letters")]
    with Ledger(state / LEDGER_NAME, lambda: 0.0) as ledger:
        start = begin_session(state, ledger, policy="", data=data, isolation="none", owner=member, at=0.0)
    return [artefact.artifact_id for artefact in start.session.data]


# --- true lineages ----------------------------------------------------------------------------------------------------


def test_a_retrained_export_alone_proves_that_no_round_counted_the_data(withdrawn_run: WithdrawnRun, key: Path) -> None:
    model = export_and_sign(withdrawn_run.retrained, key)

    verdict = verify(model, "--run-id", withdrawn_run.run_id)

    assert effects(verdict) == ["retrained"]
    assert verdict["withdrawals"][0]["withdrawal"]["member"] == OWNER
    assert verdict["coverage"]["records"] == LAST_ROUND
    assert verdict["coverage"]["weights"]
    text = tapestry("lineage", "verify", model)
    assert f"went back to round {CLEAN_ROUND} and was retrained" in text
    assert "as true as that member's ledger" in text
    assert "cannot be recalled" in text
    assert effects(verify(model, "--state", withdrawn_run.retrained)) == ["retrained"]


def test_an_export_needs_no_signature_for_that_proof(withdrawn_run: WithdrawnRun, tmp_path: Path) -> None:
    model = export(withdrawn_run.retrained, tmp_path / "model")

    verdict = verify(model)

    assert effects(verdict) == ["retrained"]
    assert verdict["signer"] is None
    assert verdict["coverage"]["weights"]


def test_a_run_that_was_not_retrained_says_so_everywhere(
    withdrawn_run: WithdrawnRun, key: Path, tmp_path: Path
) -> None:
    sentence = f"affected from round {FIRST_AFFECTED} on, and has not been retrained"
    model = tmp_path / "model"

    screen = tapestry("export", withdrawn_run.refused, "--out", model)
    signing = tapestry("lineage", "sign", model, "--state", withdrawn_run.refused, "--identity", key)
    tapestry("lineage", "export", model, "--format", "eu-summary", "--out", tmp_path / "summary.md")

    card = (model / "README.md").read_text()
    for text in (screen, signing, card, tapestry("lineage", "show", model), (tmp_path / "summary.md").read_text()):
        assert text.count(sentence) == 1
    assert "cannot be recalled" in screen
    assert "each round's members" in screen, "the user learns what the records disclose"
    assert effects(verify(model)) == ["counted"]
    assert effects(verify(model, "--state", withdrawn_run.retrained)) == ["counted"]


def test_founder_is_warned_of_adopting_an_affected_model(withdrawn_run: WithdrawnRun, key: Path) -> None:
    unsigned = export(withdrawn_run.refused, key.with_name("unsigned"))
    without_card = export_and_sign(withdrawn_run.refused, key)
    (without_card / "README.md").unlink()

    screen = tapestry("found", key.with_name("run"), "--name", "next", "--adopt", unsigned)

    assert "the adopted model is affected" in screen
    assert withdrawn_data_warnings(without_card)
    assert not withdrawn_data_warnings(export_and_sign(withdrawn_run.retrained, key))


def test_a_withdrawal_counts_before_any_record_carries_it(withdrawn_run: WithdrawnRun, key: Path) -> None:
    (entry,) = verify(export_and_sign(withdrawn_run.unrecorded, key))["withdrawals"]

    assert entry["effect"] == "counted"
    assert entry["stated_in"] == 0


@pytest.mark.parametrize(
    ("round_number", "effect"), [(0, "absent"), (CLEAN_ROUND, "absent"), (FIRST_AFFECTED, "counted")]
)
def test_an_earlier_round_is_affected_only_if_it_follows_the_clean_one(
    round_number: int, effect: str, withdrawn_run: WithdrawnRun, tmp_path: Path
) -> None:
    model = export(withdrawn_run.refused, tmp_path / "model", "--round", round_number)

    assert effects(verify(model)) == [effect]


def test_an_older_export_is_checked_against_a_folder_that_knows_more(withdrawn_run: WithdrawnRun, key: Path) -> None:
    signed = export_and_sign(withdrawn_run.before, key)
    unsigned = export(withdrawn_run.before, key.with_name("unsigned"))
    clean = export(withdrawn_run.before, key.with_name("clean"), "--round", CLEAN_ROUND)

    assert not (signed / EVIDENCE_NAME).exists(), "without a withdrawal, no record leaves the member"
    assert "only `tapestry lineage verify --state` can show later ones" in tapestry("lineage", "verify", signed)
    assert "give --state or --invite" in tapestry("lineage", "verify", unsigned, code=WRONG_USAGE)
    for model in (signed, unsigned):
        assert effects(verify(model, "--state", withdrawn_run.before)) == []
        assert effects(verify(model, "--state", withdrawn_run.refused)) == ["counted"]
        assert effects(verify(model, "--state", withdrawn_run.retrained)) == ["rolled-back"]
    assert effects(verify(clean, "--state", withdrawn_run.retrained)) == ["absent"]

    error = tapestry("lineage", "sign", unsigned, "--state", withdrawn_run.retrained, "--identity", key, code=1)
    assert "This model is affected" in error


def test_signing_adds_a_later_withdrawal_to_the_card(withdrawn_run: WithdrawnRun, key: Path) -> None:
    model = export(withdrawn_run.before, key.with_name("model"))
    with (model / "README.md").open("a") as card:
        card.write("The owner's own remark.\n")

    tapestry("lineage", "sign", model, "--state", withdrawn_run.refused, "--identity", key)

    assert effects(verify(model)) == ["counted"]
    assert "**This model is affected" in (model / "README.md").read_text()
    assert "The owner's own remark." in (model / "README.md").read_text()
    error = tapestry("lineage", "sign", model, "--state", withdrawn_run.before, "--identity", key, code=1)
    assert "that the state folder does not know" in error


def test_without_records_a_retraining_is_only_claimed(withdrawn_run: WithdrawnRun, key: Path) -> None:
    model = export_and_sign(withdrawn_run.retrained, key, "--no-records")

    assert not (model / EVIDENCE_NAME).exists()
    assert "only claimed by the signer" in tapestry("lineage", "verify", model)
    assert "only claimed" not in tapestry("lineage", "verify", model, "--state", withdrawn_run.retrained)


def test_a_statement_about_another_history_vouches_for_no_round(withdrawn_run: WithdrawnRun, tmp_path: Path) -> None:
    """The member calls every round so far clean, but names a record that this chain does not have."""
    elsewhere = replace(withdrawn_run.withdrawal, first_round=ROUND_BEFORE_WITHDRAWAL + 1, clean_record="cd" * 32)
    state = with_document(withdrawn_run.before, tmp_path / "state", sign_withdrawal(withdrawn_run.run_id, elsewhere))

    assert effects(verify(export(state, tmp_path / "model"))) == ["unknown"]


def test_a_members_name_for_its_data_cannot_add_markup_to_the_card(withdrawn_run: WithdrawnRun, tmp_path: Path) -> None:
    named = replace(withdrawn_run.withdrawal, name="` <script> \\1")
    state = with_document(withdrawn_run.before, tmp_path / "state", sign_withdrawal(withdrawn_run.run_id, named))

    card = (export(state, tmp_path / "model") / "README.md").read_text()

    assert "script" in card
    assert "script" not in "".join(card.split("`")[::2])


def test_the_final_model_is_written_again_after_a_withdrawal(withdrawn_run: WithdrawnRun, tmp_path: Path) -> None:
    state = Path(shutil.copytree(withdrawn_run.before, tmp_path / "state"))
    ended = events.RunEnded(round=ROUND_BEFORE_WITHDRAWAL, is_final=True, reason="finished")
    final_model(state, ended)
    shutil.copy(withdrawn_run.unrecorded / "governance" / "withdrawal.json", state / "governance")

    folder, message = final_model(state, ended)

    assert "This model is affected" in message
    assert effects(verify(folder)) == ["counted"]


def test_a_retrained_final_model_replaces_the_affected_ones_that_the_user_has_not_touched(
    withdrawn_run: WithdrawnRun, tmp_path: Path
) -> None:
    ended = events.RunEnded(round=LAST_ROUND, is_final=True, reason="finished")
    state = Path(shutil.copytree(withdrawn_run.before, tmp_path / "state"))
    affected, _ = final_model(state, ended)
    added_to, signed, named_by_user = (state / f"final-model.before-{name}" for name in (1, 2, "retraining"))
    for copy in (added_to, signed, named_by_user):
        shutil.copytree(affected, copy)
    (signed / STATEMENT_NAME).touch()
    (added_to / "notes.txt").touch()
    os.utime(added_to / "notes.txt", (0, affected.stat().st_mtime + 60))
    clean = export(state, state / "final-model.before-3", "--round", CLEAN_ROUND)
    (state / ".final-model.deleting").mkdir()  # as after a crash
    for name in ("records", "results", "snapshots"):
        shutil.rmtree(state / name)
    shutil.copytree(withdrawn_run.retrained, state, dirs_exist_ok=True)

    folder, message = final_model(state, ended)

    assert effects(verify(folder)) == ["retrained"]
    assert set(state.glob("*final-model*")) == {folder, added_to, signed, named_by_user, clean}
    assert f"{state / 'final-model.before-4'} is deleted" in message
    assert message.count("yours to delete") == 2


def test_a_retraining_lists_affected_exports_and_deletes_only_the_peers_own_files(
    withdrawn_run: WithdrawnRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "log"))
    state = Path(shutil.copytree(withdrawn_run.refused, tmp_path / "state"))
    affected = export(state, tmp_path / "affected")
    converted = export(affected, tmp_path / "converted")
    of_start = _copy_model(affected, tmp_path / "model")
    export(state, tmp_path / "clean", "--round", CLEAN_ROUND)
    export(withdrawn_run.retrained, tmp_path / "retrained")
    shutil.rmtree(export(affected, tmp_path / "gone"))
    for name in ("shared-base", "trainer/local", "trainer/inner-optimizer", "trainer/my-checkpoint"):
        (state / name).mkdir(parents=True)
        (state / name / "weights").touch()
    run = read_run(state, None)
    store = DiskStore(state)
    withdrawals = stored_end(run, store.load_record).rules.revoked.withdrawals
    old_results = {path for path in (state / "results").iterdir() if int(path.name[:9]) > CLEAN_ROUND}
    notes: list[events.Note] = []

    def start_peer() -> set[Path]:
        """Do what a starting peer does, and return the files that it deletes."""
        before = set(tmp_path.rglob("*"))
        asyncio.run(Cleanup(run, store, notes.append, state).carry_out())
        return before - set(tmp_path.rglob("*"))

    assert asyncio.run(Cleanup(run, store, notes.append, state).plan(CLEAN_ROUND, [], withdrawals))
    assert start_peer() == set(), "the peer still continues from the old chain"

    # The peer gets the new chain, whose results have the same rounds, and cannot delete one of the old files.
    for name in ("records", "results"):
        shutil.copytree(withdrawn_run.retrained / name, state / name, dirs_exist_ok=True)
    held = min(old_results)

    def remove_unless_held(path: Path, *, missing_ok: bool) -> None:
        if path == held:
            raise PermissionError(errno.EACCES, "in use")
        path.unlink(missing_ok)

    with patch("swarm.storage.store.remove_file", remove_unless_held):
        deleted = start_peer()

    optimizer = state / "trainer/inner-optimizer"
    assert deleted == (old_results - {held}) | {optimizer, optimizer / "weights"}
    failure, *listed = (note.text for note in notes if note.is_warning)
    assert str(held) in failure
    listed_paths = [Path(text.rpartition(": ")[2]) for text in listed]
    assert listed_paths == [affected, converted, of_start, state / "shared-base", state / "trainer/local"]

    optimizer.mkdir()  # of the new chain
    assert start_peer() == {held, state / "cleanup.json"}


@pytest.mark.parametrize(("name", "affected_models"), [("refused", ["state/shared-base"]), ("retrained", [])])
def test_an_exit_bundle_reports_the_withdrawal(
    name: str, affected_models: list[str], withdrawn_run: WithdrawnRun, key: Path, tmp_path: Path
) -> None:
    bundle = tmp_path / "bundle.tar"
    screen = tapestry("exit", getattr(withdrawn_run, name), "--out", bundle, "--identity", key)

    report = json.loads(tapestry("exit", "verify", bundle, "--run-id", withdrawn_run.run_id, "--json"))

    assert report["affected_models"] == affected_models
    assert f"{OWNER} has withdrawn a data set" in screen
    with tarfile.open(bundle) as tar:
        guide = tar.extractfile("HOW_TO_RESTORE.md")
        assert guide is not None
        assert b"## Withdrawn data" in guide.read()


def test_a_withdrawal_that_the_run_does_not_state_warns_and_survives_an_exit(
    withdrawn_run: WithdrawnRun, key: Path, tmp_path: Path
) -> None:
    state = Path(shutil.copytree(withdrawn_run.retrained, tmp_path / "state"))
    stated = WithdrawnData(id=withdrawn_run.withdrawal.id, salt=b"", at=0.0, kind="dataset", name="letters")
    add_withdrawn(state, stated)
    assert not json.loads(tapestry("export", state, "--out", tmp_path / "first", "--json"))["warnings"]
    add_withdrawn(state, replace(stated, id="cd" * 32, name="diaries"))

    (warning,) = json.loads(tapestry("export", state, "--out", tmp_path / "second", "--json"))["warnings"]
    tapestry("exit", state, "--out", tmp_path / "bundle", "--identity", key)
    tapestry("exit", "restore", tmp_path / "bundle", "--run-id", withdrawn_run.run_id, "--out", tmp_path / "restored")

    assert "may be affected" in warning
    assert read_withdrawn(tmp_path / "restored" / "state") == read_withdrawn(state)


def test_verify_and_successor_warn_of_a_withdrawal_that_the_run_was_not_told(
    withdrawn_run: WithdrawnRun, tmp_path: Path
) -> None:
    state = Path(shutil.copytree(withdrawn_run.before, tmp_path / "state"))
    model = export(state, tmp_path / "model")
    assert not verify(model, "--state", state)["warnings"]
    add_withdrawn(state, WithdrawnData(id="cd" * 32, salt=b"", at=0.0, kind="dataset", name="diaries"))

    (warning,) = verify(model, "--state", state)["warnings"]

    assert "may be affected" in warning
    countries = [f"--member={member.name}=DE" for member in read_run(state, None).charter.members]
    successor = json.loads(tapestry("successor", state, tmp_path / "next", *countries, "--json"))
    assert warning in successor["warnings"]


def test_export_from_a_stopped_peer_reports_a_statement_made_since(withdrawn_run: WithdrawnRun, tmp_path: Path) -> None:
    state = Path(shutil.copytree(withdrawn_run.before, tmp_path / "state"))

    asyncio.run(_give_to_stopped_peers(sign_withdrawal(withdrawn_run.run_id, withdrawn_run.withdrawal), [state]))

    assert effects(verify(export(state, tmp_path / "model"))) == ["counted"]


def test_acknowledging_answers_only_the_own_members_statements(withdrawn_run: WithdrawnRun, tmp_path: Path) -> None:
    acknowledged: dict[str, list[str]] = {}
    for member in ("m0", OWNER):
        state = Path(shutil.copytree(withdrawn_run.retrained, tmp_path / member))
        record_session(state, member)
        add_withdrawn(state, WithdrawnData(id="cd" * 32, salt=b"", at=0.0, kind="dataset", name="its copy"))
        acknowledged[member] = json.loads(tapestry("audit", "acknowledge", "--state", state, "--json"))["acknowledged"]

    assert acknowledged == {"m0": [], OWNER: [withdrawn_run.withdrawal.id]}
    assert "no withdrawal to acknowledge" in tapestry("audit", "acknowledge", "--state", tmp_path / OWNER)
    assert not json.loads(tapestry("export", tmp_path / OWNER, "--out", tmp_path / "model", "--json"))["warnings"]


def test_own_ledger_shows_a_model_to_be_affected_by_a_withdrawal_that_the_run_was_not_told(
    key: Path, tmp_path: Path
) -> None:
    state = tmp_path / "state"
    write_state_folder(state, rounds=2, elements=600)
    tapestry("lineage", "sign", "--state", state, "--identity", key)
    assert not verify(state, "--state", state)["affected"]
    tapestry("audit", "withdraw", "manuals", "--state", state)

    verdict = verify(state, "--state", state)

    assert verdict["affected"]
    assert verdict["first_unstated_round"] == 1
    countries = [f"--member={member.name}=DE" for member in read_run(state, None).charter.members]
    assert "has withdrawn: give --round 0\n" in tapestry("successor", state, tmp_path / "next", *countries, code=1)


def test_lineage_lists_no_data_set_that_the_model_is_clean_of(withdrawn_run: WithdrawnRun, key: Path) -> None:
    state = Path(shutil.copytree(withdrawn_run.before, key.with_name("state")))
    manuals_id, letters_id = record_session(state, OWNER)
    statement = replace(withdrawn_run.withdrawal, artefacts=(letters_id,))
    (state / "governance" / "withdrawal.json").write_bytes(sign_withdrawal(withdrawn_run.run_id, statement))

    listed: list[set[str]] = []
    for round_number in (CLEAN_ROUND, FIRST_AFFECTED):
        model = export(state, key.with_name(f"model-{round_number}"), "--round", round_number)
        tapestry("lineage", "sign", model, "--state", state, "--identity", key)
        listed.append({source.artifact_id for source in read_lineage(model / STATEMENT_NAME).data})

    assert listed == [{manuals_id}, {manuals_id, letters_id}]


# --- false lineages, each with a valid signature ----------------------------------------------------------------------


def test_a_withdrawal_cannot_be_dropped_or_played_down(withdrawn_run: WithdrawnRun, key: Path) -> None:
    model = export_and_sign(withdrawn_run.refused, key)
    (entry,) = read_lineage(model / STATEMENT_NAME).withdrawals
    later_clean_round = replace(entry.withdrawal, first_round=LAST_ROUND + 1)
    false_lists = [
        (),
        (replace(entry, effect="retrained", first_affected=0),),
        (replace(entry, withdrawal=later_clean_round, effect="absent", first_affected=0),),
    ]

    for withdrawals in false_lists:
        sign_again(model, withdrawals=withdrawals)
        assert "are not those that follow from" in tapestry("lineage", "verify", model, code=1)

    # Without the records, the model alone proves nothing, and the run exposes it.
    (model / EVIDENCE_NAME).unlink()
    for withdrawals in false_lists:
        sign_again(model, withdrawals=withdrawals)
        assert verify(model)["coverage"]["records"] == 0
        error = tapestry("lineage", "verify", model, "--state", withdrawn_run.refused, code=1)
        assert "are not those of the commit records" in error
        tapestry("lineage", "verify", model, "--state", withdrawn_run.retrained, code=1)


def test_the_record_with_the_withdrawal_cannot_be_changed_or_left_out(withdrawn_run: WithdrawnRun, key: Path) -> None:
    model = export_and_sign(withdrawn_run.refused, key)
    (entry,) = read_lineage(model / STATEMENT_NAME).withdrawals
    records = read_evidence_file(model).records
    index = entry.stated_in - 1
    changed = records[index].replace(b'"first_round":%d' % FIRST_AFFECTED, b'"first_round":9')
    assert changed != records[index]
    records_by_error = {
        f"round {entry.stated_in}: ": (*records[:index], changed, *records[index + 1 :]),
        "is not the state of round": records[:index],
        "another run or round": (*records[: index - 1], *records[index:]),
    }

    for error, false_records in records_by_error.items():
        change_evidence(model, records=false_records)
        sign_again(model, withdrawals=())
        assert error in tapestry("lineage", "verify", model, code=1)


def test_only_its_owner_can_sign_a_withdrawal(withdrawn_run: WithdrawnRun, tmp_path: Path) -> None:
    model = export(withdrawn_run.unrecorded, tmp_path / "model")
    later_clean_round = replace(withdrawn_run.withdrawal, first_round=LAST_ROUND, clean_record="")
    (document,) = read_evidence_file(model).documents
    genuine = epochs.decode(document)
    assert isinstance(genuine, SignedRevocation)
    with_old_signature = epochs.encode(replace(genuine, revocation=replace(genuine.revocation, data=later_clean_round)))
    by_another_member = sign_withdrawal(withdrawn_run.run_id, later_clean_round, MEMBER_KEYS[0])

    for number, forgery in enumerate((with_old_signature, by_another_member)):
        change_evidence(model, documents=(forgery,))
        assert "did not sign" in tapestry("lineage", "verify", model, code=1)
        state = with_document(withdrawn_run.before, tmp_path / f"state-{number}", forgery)
        assert not (export(state, tmp_path / f"model-{number}") / EVIDENCE_NAME).exists()


def test_a_second_statement_with_a_later_clean_round_clears_nothing(
    withdrawn_run: WithdrawnRun, tmp_path: Path
) -> None:
    later = replace(withdrawn_run.withdrawal, first_round=LAST_ROUND + 1, clean_record="")
    state = with_document(withdrawn_run.refused, tmp_path / "state", sign_withdrawal(withdrawn_run.run_id, later))

    assert effects(verify(export(state, tmp_path / "model"))) == ["counted", "absent"]


def test_affected_weights_cannot_borrow_the_retrained_records(withdrawn_run: WithdrawnRun, key: Path) -> None:
    model = export_and_sign(withdrawn_run.retrained, key)
    affected = export(withdrawn_run.refused, key.with_name("affected"))

    shutil.copy(affected / "model.safetensors", model)
    sign_again(model)
    shutil.copy(model / EVIDENCE_NAME, affected)

    assert "are not the Shared Base that the run's records name" in tapestry("lineage", "verify", model, code=1)
    assert "does not name the state of round" in tapestry("lineage", "verify", affected, code=1)


def test_damaged_evidence_and_that_of_another_run_are_refused(withdrawn_run: WithdrawnRun, tmp_path: Path) -> None:
    model = export(withdrawn_run.retrained, tmp_path / "model")
    assert "not 0000" in tapestry("lineage", "verify", model, "--run-id", "00" * 32, code=1)

    charter = read_evidence_file(model).charter
    change_evidence(model, charter=charter.replace(b'"simulation"', b'"stimulation"'))
    assert "signature" in tapestry("lineage", "verify", model, code=1)

    flip_bit(model / EVIDENCE_NAME, offset=0)
    assert "is damaged" in tapestry("lineage", "verify", model, code=1)
