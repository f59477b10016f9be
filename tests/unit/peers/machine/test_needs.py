"""A run's needs of a machine, and the message where the machine is too small for them."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from typer.testing import CliRunner

from peers.cli.app import app
from peers.machine.accelerator import cpu
from peers.machine.comparison import Fit, compare
from peers.machine.fit import PlannedPeer, check_fit
from peers.machine.memory_plan import is_sharded
from peers.machine.needs import needs_of
from peers.machine.resources import Resources, measure_resources
from peers.machine.trainer_memory import TrainerSetup
from peers.tools.doctor.finding import Verdict
from peers.tools.doctor.needs import plan_here, with_options
from peers.tools.doctor.needs import run_findings as doctor_needs
from swarm.charter.manifest import MEASURED_DEADLINES, AdamW, Charter, Nesterov, QualityVotes, Reduce, Training
from swarm.charter.sizes import part_bytes
from swarm.errors import DeviceError
from swarm.vector.codec import make_codec
from tests.lab.sizes.rows import ROWS
from tests.unit.peers.machine.charters import BILLION, large_charter, write_signed_charter
from tests.unit.peers.running.command_lines import BOOTSTRAP_ADDRESS


@pytest.mark.parametrize(
    ("codec", "block"),
    [("float32", 128), ("bfloat16", 128), ("int8", 128), ("int4", 64), ("int3", 256), ("int2", 128)],
)
def test_predicted_codec_bytes_match_the_encoded_size(codec: str, block: int) -> None:
    elements = 262_144
    reduce = Reduce(codec=codec, block_elements=block)
    assert part_bytes(reduce) * elements == make_codec(codec, block).encoded_bytes(elements)


def test_outer_vectors_cost_memory_and_disk() -> None:
    plain, momentum, adamw = (
        needs_of(msgspec.structs.replace(large_charter(), outer=outer))
        for outer in (Nesterov(lr=1.0, momentum=0.0), Nesterov(), AdamW())
    )
    more = 2 * 4 * BILLION  # an outer step writes the only fragment beside the old one
    assert momentum.node_bytes - plain.node_bytes == adamw.node_bytes - momentum.node_bytes == more
    assert momentum.disk_bytes - plain.disk_bytes == 3 * 4 * BILLION
    assert plain.trainer_bytes == momentum.trainer_bytes


def test_activations_grow_with_the_batch_and_an_accelerator_can_do_with_one_sequence() -> None:
    config = '{"model_type": "llama", "hidden_size": 2048, "num_hidden_layers": 16, "vocab_size": 32000}'
    one, eight = (
        needs_of(msgspec.structs.replace(large_charter(config_json=config), training=Training(batch_size=rows)))
        for rows in (1, 8)
    )
    none = needs_of(large_charter())
    assert eight.trainer_bytes - none.trainer_bytes == 8 * (one.trainer_bytes - none.trainer_bytes) > 0
    beside = needs_of(large_charter(config_json=config), TrainerSetup(on_accelerator=True))
    assert beside.accelerator_bytes > 16 * BILLION
    assert beside.trainer_bytes < one.trainer_bytes


def test_needs_are_of_each_device_and_count_only_ranks_that_work() -> None:
    charter = ROWS[-1].charter
    cards = TrainerSetup(devices=8, on_accelerator=True, device_bytes=24 * 2**30, memory_mode="float32")
    parts = needs_of(charter, cards)
    whole = needs_of(charter, replace(cards, device_bytes=200 * 2**30))
    assert is_sharded(charter, cards)
    assert parts.accelerator_bytes < 24e9 < 130e9 < whole.accelerator_bytes
    assert whole.trainer_bytes - parts.trainer_bytes == 8 * 4 * parts.parameters, "each rank builds its replica"
    of_four = msgspec.structs.replace(charter, training=msgspec.structs.replace(charter.training, batch_size=4))
    assert needs_of(of_four, cards) == needs_of(of_four, replace(cards, devices=4))
    assert needs_of(of_four, cards).accelerator_bytes > 32e9
    summed = msgspec.structs.replace(charter, training=msgspec.structs.replace(charter.training, mode="gradient"))
    assert needs_of(summed, cards) == needs_of(summed, replace(cards, devices=1))
    assert not is_sharded(charter, replace(cards, devices=1, split="parts"))


def test_embeddings_keep_full_states() -> None:
    charter = ROWS[1].charter
    card = TrainerSetup(on_accelerator=True)
    saved = needs_of(charter, card).accelerator_bytes
    saved -= needs_of(charter, replace(card, inner_state="8bit")).accelerator_bytes
    assert saved == pytest.approx(6 * (charter.model.parameters - 128_256 * 2048))


def test_too_small_card_is_refused_and_a_busy_one_is_waited_for(tmp_path: Path) -> None:
    charter = write_signed_charter(tmp_path, large_charter())
    card = TrainerSetup(on_accelerator=True)
    needed = needs_of(large_charter(), card).accelerator_bytes

    def check(total: float, free: float) -> list[str]:
        room = Resources(memory_bytes=None, accelerator_bytes=round(total), accelerator_free_bytes=round(free))
        return check_fit(charter, PlannedPeer(resources=room, setup=card))

    with pytest.raises(DeviceError, match="take a larger accelerator"):
        check(0.95 * needed, 0.9 * needed)
    assert check(1.2 * needed, 1.1 * needed) == []
    (told,) = check(1.2 * needed, 0.1 * needed)
    assert "free memory" in told
    assert "the trainer waits" in told


def test_a_machine_is_too_small_tight_or_large_enough() -> None:
    needs = needs_of(large_charter())

    def fit(part: float) -> Fit:
        (found,) = compare(needs, Resources(memory_bytes=round(part * needs.memory_bytes)))
        return found.fit

    assert (fit(0.8), fit(1.0), fit(1.2)) == (Fit.TOO_SMALL, Fit.TIGHT, Fit.GOOD)


def test_link_that_would_miss_the_round_deadline_is_too_slow() -> None:
    fixed = large_charter()
    waits = msgspec.structs.replace(fixed, deadlines=MEASURED_DEADLINES)

    def fit(charter: Charter, link_bps: float) -> Fit:
        (found,) = compare(needs_of(charter), Resources(memory_bytes=None, link_bps=link_bps))
        return found.fit

    assert fit(fixed, 100e6) is Fit.TOO_SMALL
    assert fit(fixed, 1e9) is Fit.GOOD
    assert fit(waits, 100e6) is Fit.GOOD
    assert fit(waits, 1e6) is Fit.TOO_SMALL


def test_quality_votes_and_8_bit_state_change_the_memory_needs() -> None:
    charter = large_charter()
    voting = msgspec.structs.replace(charter, quality=QualityVotes())
    assert needs_of(voting).trainer_bytes - needs_of(charter).trainer_bytes == 4 * BILLION
    small = needs_of(charter, TrainerSetup(inner_state="8bit"))
    assert needs_of(charter).trainer_bytes - small.trainer_bytes == 6 * BILLION


def test_the_doctor_says_what_a_run_needs(tmp_path: Path) -> None:
    planned = with_options(plan_here(tmp_path, "cpu", granted_bytes=2 * BILLION), 100e6, checkpoints=2)
    findings = doctor_needs(large_charter(), planned)
    wrong = [finding.check for finding in findings if finding.verdict is Verdict.WRONG and "disk" not in finding.check]
    assert wrong == ["memory for the run", "link speed for the run"]
    assert findings[-1].found.startswith("1,354 MB each way a round, 108 s at 100 Mbit/s")
    assert (
        with_options(planned, None, checkpoints=1).needs(large_charter()).disk_bytes
        < planned.needs(large_charter()).disk_bytes
    )


def test_run_that_does_not_fit_is_refused_with_a_remedy(tmp_path: Path) -> None:
    charter = write_signed_charter(tmp_path, large_charter())
    small = Resources(memory_bytes=8 * 10**9, disk_bytes=10**12)
    with pytest.raises(
        DeviceError, match=r"needs 3\d\.\d GB of free memory, and this machine has 8\.0 GB: .*more memo"
    ):
        check_fit(charter, PlannedPeer(resources=small))
    (told,) = check_fit(charter, PlannedPeer(resources=small, anyway=True))
    assert "8.0 GB" in told
    assert check_fit(charter, PlannedPeer(resources=Resources(memory_bytes=10**11, disk_bytes=10**12))) == []


def test_a_peer_that_knows_its_run_is_refused_before_torch_is_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = tmp_path / "data"
    state = tmp_path / "state"
    data.mkdir()
    state.mkdir()
    (data / "a.txt").write_text("Guten Tag")
    label = ("--data", str(data), "--jurisdiction", "DE")
    suggested = CliRunner().invoke(app, ["peer", "--join", BOOTSTRAP_ADDRESS, "--state", str(state), *label]).stderr
    (data / "policy.toml").write_text(suggested.rpartition("\ntapestry:")[0])
    write_signed_charter(state, large_charter(parameters=10**12))
    monkeypatch.setattr("peers.running.supervisor.Peer.run", lambda self: pytest.fail("the peer was started"))
    result = CliRunner().invoke(app, ["peer", "--join", BOOTSTRAP_ADDRESS, "--state", str(state), *label])
    assert result.exit_code == 1
    assert "of free memory" in result.stderr
    assert "--anyway" in result.stderr


def test_existing_checkpoints_count_as_available_disk_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda path: SimpleNamespace(free=10**9))
    (tmp_path / "snapshots").mkdir()
    (tmp_path / "snapshots" / "000000001").write_bytes(bytes(10**6))
    assert measure_resources(tmp_path, cpu()).disk_bytes == 10**9 + 10**6
    assert measure_resources(tmp_path / "not yet" / "made", cpu()).disk_bytes == 10**9


def test_only_an_accelerators_own_memory_counts_beside_the_machines(tmp_path: Path) -> None:
    card = replace(cpu(), kind="cuda", memory_bytes=10**10)
    assert measure_resources(tmp_path, cpu()).accelerator_bytes is None
    assert measure_resources(tmp_path, card).accelerator_bytes == 10**10
