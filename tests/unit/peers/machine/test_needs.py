"""Predicting the memory, disk and link that a run needs of a machine, and refusing a machine that is too small.

`needs_of` predicts them from the charter, for a `TrainerSetup` that by default trains on the CPU. `check_fit` compares
them with the machine's `Resources`, and either returns warnings or raises a refusal. Most charters here describe a
model of a billion parameters.
"""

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
from peers.tools.doctor.needs import plan_here, run_findings, with_options
from swarm.charter.manifest import MEASURED_DEADLINES, AdamW, Charter, Nesterov, QualityVotes, Reduce, Training
from swarm.charter.sizes import part_bytes
from swarm.errors import DeviceError
from swarm.vector.codec import make_codec
from tests.lab.sizes.rows import ROWS
from tests.unit.peers.machine.charters import BILLION, change_training, large_charter, write_signed_charter
from tests.unit.peers.running.command_lines import BOOTSTRAP_ADDRESS

GB = 10**9
GIB = 2**30
VECTOR_BYTES = 4 * BILLION
"""The size of one float32 copy of the model."""
SAVED_BY_8_BIT_STATE = 2 * (4 - 1)
"""The bytes that a parameter saves if both of AdamW's moments have one byte instead of four."""
LLAMA_CONFIG = '{"model_type": "llama", "hidden_size": 2048, "num_hidden_layers": 16, "vocab_size": 32000}'
ON_GPU = TrainerSetup(on_accelerator=True)
LARGEST_RUN = ROWS[-1].charter
EIGHT_CARDS = TrainerSetup(devices=8, on_accelerator=True, device_bytes=24 * GIB, memory_mode="float32")


@pytest.mark.parametrize(
    ("codec", "block_elements"),
    [("float32", 128), ("bfloat16", 128), ("int8", 128), ("int4", 64), ("int3", 256), ("int2", 128)],
)
def test_predicted_codec_bytes_match_the_encoded_size(codec: str, block_elements: int) -> None:
    elements = 262_144

    bytes_per_element = part_bytes(Reduce(codec=codec, block_elements=block_elements))

    assert bytes_per_element * elements == make_codec(codec, block_elements).encoded_bytes(elements)


def test_outer_vectors_cost_memory_and_disk() -> None:
    """The outer optimizer has no vector of state without momentum, one with it, and two as AdamW."""
    plain = needs_of(msgspec.structs.replace(large_charter(), outer=Nesterov(lr=1.0, momentum=0.0)))
    momentum = needs_of(msgspec.structs.replace(large_charter(), outer=Nesterov()))
    adamw = needs_of(msgspec.structs.replace(large_charter(), outer=AdamW()))

    # Each vector is in memory twice, because an outer step writes the new version beside the old one.
    assert momentum.node_bytes - plain.node_bytes == 2 * VECTOR_BYTES
    assert adamw.node_bytes - momentum.node_bytes == 2 * VECTOR_BYTES
    assert momentum.disk_bytes - plain.disk_bytes == 3 * VECTOR_BYTES
    assert momentum.trainer_bytes == plain.trainer_bytes


def llama_run(batch_size: int) -> Charter:
    return msgspec.structs.replace(large_charter(config_json=LLAMA_CONFIG), training=Training(batch_size=batch_size))


def test_activations_grow_with_the_batch() -> None:
    # No activations are predicted for a model without a config.
    without_activations = needs_of(large_charter()).trainer_bytes

    one_sequence_bytes = needs_of(llama_run(batch_size=1)).trainer_bytes - without_activations
    eight_sequences_bytes = needs_of(llama_run(batch_size=8)).trainer_bytes - without_activations

    assert one_sequence_bytes > 0
    assert eight_sequences_bytes == 8 * one_sequence_bytes


def test_accelerator_takes_the_model_out_of_the_hosts_memory() -> None:
    needs = needs_of(large_charter(config_json=LLAMA_CONFIG), ON_GPU)

    assert needs.accelerator_bytes > 4 * VECTOR_BYTES, "weights, gradients and two moments"
    assert needs.trainer_bytes < needs_of(llama_run(batch_size=1)).trainer_bytes


def test_needs_are_those_of_each_device() -> None:
    sharded = needs_of(LARGEST_RUN, EIGHT_CARDS)
    replicated = needs_of(LARGEST_RUN, replace(EIGHT_CARDS, device_bytes=200 * GIB))

    assert is_sharded(LARGEST_RUN, EIGHT_CARDS)
    assert sharded.accelerator_bytes < 24 * GB
    assert replicated.accelerator_bytes > 130 * GB
    # Each of the eight ranks builds its replica in the host's memory first, in float32.
    assert replicated.trainer_bytes - sharded.trainer_bytes == 8 * 4 * sharded.parameters


def test_a_batch_of_four_uses_only_four_cards() -> None:
    charter = change_training(LARGEST_RUN, batch_size=4)

    needs = needs_of(charter, EIGHT_CARDS)

    assert needs == needs_of(charter, replace(EIGHT_CARDS, devices=4))
    assert needs.accelerator_bytes > 32 * GB


def test_gradient_averaging_uses_only_one_card() -> None:
    charter = change_training(LARGEST_RUN, mode="gradient")

    assert needs_of(charter, EIGHT_CARDS) == needs_of(charter, replace(EIGHT_CARDS, devices=1))


def test_one_card_is_never_sharded() -> None:
    assert not is_sharded(LARGEST_RUN, replace(EIGHT_CARDS, devices=1, split="parts"))


def test_8_bit_state_saves_nothing_on_the_embedding() -> None:
    charter = ROWS[1].charter
    embedding_parameters = 128_256 * 2048  # this model's vocabulary times its width

    full_bytes = needs_of(charter, ON_GPU).accelerator_bytes
    reduced_bytes = needs_of(charter, replace(ON_GPU, inner_state="8bit")).accelerator_bytes

    other_parameters = charter.model.parameters - embedding_parameters
    assert full_bytes - reduced_bytes == pytest.approx(SAVED_BY_8_BIT_STATE * other_parameters)


def test_too_small_card_is_refused_and_a_busy_one_is_waited_for() -> None:
    charter = large_charter()
    needed_bytes = needs_of(large_charter(), ON_GPU).accelerator_bytes

    def check_card(*, total: float, free: float) -> list[str]:
        """Check a card whose sizes are these multiples of what the run needs."""
        resources = Resources(
            memory_bytes=None,
            accelerator_bytes=round(total * needed_bytes),
            accelerator_free_bytes=round(free * needed_bytes),
        )
        return check_fit(charter, PlannedPeer(resources=resources, setup=ON_GPU))

    with pytest.raises(DeviceError, match="take a larger accelerator"):
        check_card(total=0.95, free=0.9)

    assert check_card(total=1.2, free=1.1) == []

    (warning,) = check_card(total=1.2, free=0.1)
    assert "free memory" in warning
    assert "the trainer waits" in warning


@pytest.mark.parametrize(("share_of_need", "fit"), [(0.8, Fit.TOO_SMALL), (1.0, Fit.TIGHT), (1.2, Fit.GOOD)])
def test_a_machine_is_too_small_tight_or_large_enough(share_of_need: float, fit: Fit) -> None:
    needs = needs_of(large_charter())

    (comparison,) = compare(needs, Resources(memory_bytes=round(share_of_need * needs.memory_bytes)))

    assert comparison.fit is fit


def test_link_that_would_miss_the_round_deadline_is_too_slow() -> None:
    def fit(charter: Charter, link_mbit: float) -> Fit:
        (comparison,) = compare(needs_of(charter), Resources(memory_bytes=None, link_bps=link_mbit * 1e6))
        return comparison.fit

    fixed_deadlines = large_charter()
    assert fit(fixed_deadlines, link_mbit=100) is Fit.TOO_SMALL
    assert fit(fixed_deadlines, link_mbit=1000) is Fit.GOOD

    # Deadlines that follow the peers' measured speed allow slower links, up to a limit.
    measured_deadlines = msgspec.structs.replace(fixed_deadlines, deadlines=MEASURED_DEADLINES)
    assert fit(measured_deadlines, link_mbit=100) is Fit.GOOD
    assert fit(measured_deadlines, link_mbit=1) is Fit.TOO_SMALL


def test_quality_votes_need_another_copy_of_the_model() -> None:
    with_votes = needs_of(msgspec.structs.replace(large_charter(), quality=QualityVotes()))

    assert with_votes.trainer_bytes - needs_of(large_charter()).trainer_bytes == VECTOR_BYTES


def test_8_bit_state_needs_less_memory() -> None:
    with_8_bits = needs_of(large_charter(), TrainerSetup(inner_state="8bit"))

    assert needs_of(large_charter()).trainer_bytes - with_8_bits.trainer_bytes == SAVED_BY_8_BIT_STATE * BILLION


def test_the_doctor_says_what_a_run_needs(tmp_path: Path) -> None:
    charter = large_charter()
    peer = with_options(plan_here(tmp_path, "cpu", granted_bytes=2 * GB), link_bps=100e6, checkpoints=2)

    findings = run_findings(charter, peer)

    # The verdict on the disk depends on the machine that runs this test.
    failed_checks = [finding.check for finding in findings if finding.verdict is Verdict.WRONG]
    assert [check for check in failed_checks if "disk" not in check] == ["memory for the run", "link speed for the run"]
    assert findings[-1].found.startswith("1,354 MB each way a round, 108 s at 100 Mbit/s")

    with_one_checkpoint = with_options(peer, link_bps=None, checkpoints=1)
    assert with_one_checkpoint.needs(charter).disk_bytes < peer.needs(charter).disk_bytes


def test_run_that_does_not_fit_is_refused_with_a_remedy() -> None:
    charter = large_charter()
    small = Resources(memory_bytes=8 * GB, disk_bytes=1000 * GB)
    large = Resources(memory_bytes=100 * GB, disk_bytes=1000 * GB)

    refusal = r"needs 3\d\.\d GB of free memory, and this machine has 8\.0 GB: .*more memo"
    with pytest.raises(DeviceError, match=refusal):
        check_fit(charter, PlannedPeer(resources=small))

    # The option --anyway turns the refusal into a warning.
    (warning,) = check_fit(charter, PlannedPeer(resources=small, anyway=True))
    assert "8.0 GB" in warning

    assert check_fit(charter, PlannedPeer(resources=large)) == []


def test_a_peer_that_knows_its_run_is_refused_before_torch_is_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = tmp_path / "data"
    state = tmp_path / "state"
    data.mkdir()
    state.mkdir()
    (data / "a.txt").write_text("Guten Tag")
    command = ["peer", "--join", BOOTSTRAP_ADDRESS, "--state", str(state), "--data", str(data), "--jurisdiction", "DE"]

    # Without a data policy, the command prints a suggested one above its error message.
    suggested_policy, _, _ = CliRunner().invoke(app, command).stderr.rpartition("\ntapestry:")
    (data / "policy.toml").write_text(suggested_policy)
    write_signed_charter(state, large_charter(parameters=1000 * BILLION))
    monkeypatch.setattr("peers.running.supervisor.Peer.run", lambda self: pytest.fail("the peer was started"))

    result = CliRunner().invoke(app, command)

    assert result.exit_code == 1
    assert "of free memory" in result.stderr
    assert "--anyway" in result.stderr


def test_existing_checkpoints_count_as_available_disk_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    free_bytes = GB
    checkpoint_bytes = 10**6
    monkeypatch.setattr("shutil.disk_usage", lambda path: SimpleNamespace(free=free_bytes))
    (tmp_path / "snapshots").mkdir()
    (tmp_path / "snapshots" / "000000001").write_bytes(bytes(checkpoint_bytes))

    assert measure_resources(tmp_path, cpu()).disk_bytes == free_bytes + checkpoint_bytes
    assert measure_resources(tmp_path / "not yet" / "made", cpu()).disk_bytes == free_bytes


def test_only_an_accelerators_own_memory_counts_beside_the_machines(tmp_path: Path) -> None:
    card = replace(cpu(), kind="cuda", memory_bytes=10 * GB)

    assert measure_resources(tmp_path, cpu()).accelerator_bytes is None
    assert measure_resources(tmp_path, card).accelerator_bytes == 10 * GB
