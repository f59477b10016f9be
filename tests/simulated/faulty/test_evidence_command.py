"""Tests `tapestry audit evidence` on the files of a simulated run, which forked after an amendment and a rollback."""

import asyncio
import random
import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm.chain import position
from swarm.chain.fault_proofs import MAX_FILE_BYTES, ForkProof, decode_evidence
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.round.checking.examination import examine_evidence
from swarm.round.monitoring.polling import receive_documents
from swarm.storage.store import DiskStore
from swarm.versioning import serialization
from tests.charters import consortium_charter
from tests.governing import make_amendment
from tests.simulated.faulty.other_records import sign_other_record, signers_of
from tests.simulated.steering import roll_back
from tests.simulated.swarm_helpers import ROUND_S, id_of, ids_of, round_context, run_more_rounds, start_swarm
from tests.simulation import MEMBER_KEYS
from tests.unit.peers.cli.invoking import expect_refusal, expect_usage_error, run_command, run_for_json

CHARTER = consortium_charter(3, round_s=ROUND_S, members=3)


@dataclass(frozen=True)
class HaltedPeer:
    state: Path
    file: Path
    round: int
    culprits: list[str]


def write_charter(path: Path, charter: Charter) -> Path:
    files.write(path, sign_charter(SignedCharter(charter=charter), MEMBER_KEYS[0]))
    return path


@pytest.fixture(scope="module")
def halted(tmp_path_factory: pytest.TempPathFactory) -> HaltedPeer:
    async def fork_a_run() -> tuple[list[bytes], bytes, list[str]]:
        sim = await start_swarm(CHARTER, until_round=2)
        await roll_back(sim, 1)
        await run_more_rounds(sim, 2)
        amendment = make_amendment(sim.run_info.rules, MEMBER_KEYS[:3], deadlines={"ceiling_s": 20.0})
        for number in sim.peers:
            receive_documents(round_context(sim, number), [amendment])
        await run_more_rounds(sim, 4)
        last_round = sim.committed(0)
        assert 0 < round_context(sim, 0).head.rules.since < last_round - 1

        signers = signers_of(sim, last_round)
        await round_context(sim, 1).peer.push([id_of(0)], wire.PushRecord(sign_other_record(sim, last_round, signers)))
        await sim.finish()
        records = [sim.decided(0, number).record for number in range(1, last_round + 1)]
        (name,) = sim.peers[0].store.evidence_names()
        return records, sim.peers[0].store.load_evidence(name) or b"", sorted(ids_of(signers))

    records, evidence, culprits = run_virtual(fork_a_run())
    state = tmp_path_factory.mktemp("state")
    store = DiskStore(state)
    asyncio.run(store.save_records(1, records))
    asyncio.run(store.save_halt("fork", evidence, b"{}"))
    write_charter(state / "charter.toml", CHARTER)
    return HaltedPeer(state, state / "evidence" / "fork", len(records), culprits)


def test_a_state_folder_shows_who_signed_twice(halted: HaltedPeer) -> None:
    (finding,) = run_for_json("audit", "evidence", halted.state)["evidence"]
    text = run_command("audit", "evidence", halted.file).stdout

    assert (finding["kind"], finding["round"], finding["is_confirmed"]) == ("fork", halted.round, True)
    assert finding["culprits"] == halted.culprits
    assert f"round {halted.round} has two different records" in text
    assert f"Proven: {halted.culprits[0]} (of m" in text


def test_a_file_verifies_with_the_charter_alone_but_only_records_confirm_it(halted: HaltedPeer, tmp_path: Path) -> None:
    copied = shutil.copy(halted.file, tmp_path)
    position._CACHED_RULES.clear()  # another process would have to find the amendment in the file

    alone = run_command("audit", "evidence", copied, "--charter", halted.state / "charter.toml").stdout
    with_records = run_command("audit", "evidence", copied, "--state", halted.state).stdout

    assert "Not confirmed" in alone
    assert "run ban" not in alone
    assert "Not confirmed" not in with_records
    assert "--charter" in expect_usage_error("audit", "evidence", copied)


def test_a_state_folder_without_evidence_says_so(tmp_path: Path) -> None:
    assert "no peer's state folder" in expect_usage_error("audit", "evidence", tmp_path)
    DiskStore(tmp_path)
    write_charter(tmp_path / "charter.toml", CHARTER)

    assert "holds no evidence" in run_command("audit", "evidence", tmp_path).stdout


def test_bad_files_are_refused_with_the_cause(halted: HaltedPeer, tmp_path: Path) -> None:
    data = halted.file.read_bytes()
    evidence = decode_evidence(data)
    assert isinstance(evidence.proof, ForkProof)
    first_record, _ = evidence.proof.records
    file = tmp_path / "evidence"

    for content, cause in (
        (b"", "no evidence file"),
        (data[:-1], "only a part of one"),
        (wire.with_fields(data, version=2), "upgrade Tapestry"),
        (wire.with_fields(data, proof={"kind": "rumour"}), "needs a newer release"),
        (wire.with_fields(data, earlier_records=()), "missing or damaged"),
        (wire.with_fields(data, run_id="f" * 64), "it is about run ffff"),
        (serialization.to_msgpack(replace(evidence, proof=ForkProof((first_record, first_record)))), "the same value"),
    ):
        file.write_bytes(content)
        assert cause in expect_refusal("audit", "evidence", file, "--state", halted.state)

    with file.open("wb") as huge:
        huge.truncate(MAX_FILE_BYTES + 1)
    assert "larger than 256 MiB" in expect_refusal("audit", "evidence", file, "--state", halted.state)
    assert len(run_for_json("audit", "evidence", file, "--state", halted.state, code=1)["refused"]) == 1


def test_a_changed_byte_never_blames_another_peer(halted: HaltedPeer) -> None:
    data = halted.file.read_bytes()
    run = Run(CHARTER)
    refused = 0
    for index in random.Random(0).sample(range(len(data)), 150):
        changed = bytearray(data)
        changed[index] ^= 1
        try:
            finding = examine_evidence(run, bytes(changed)).finding
        except ProtocolError:
            refused += 1
        else:
            assert list(finding.culprits) == halted.culprits  # the byte was in an unused part of an earlier record

    assert refused > 0
