"""How the inner optimizer, which makes a peer's local steps, groups parameters, and how its state survives a restart.

With Muon, the first parameter group holds the matrices that Muon steps, and the other groups are AdamW's.

`InnerState` saves the optimizer's state in a folder, together with a digest of the set-up. Constructing it loads a
saved state with the same digest, and `start_message` says how that went. `save_if_due` returns a warning, or nothing.
"""

import copy
import json
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
import torch
from torch import Tensor, nn

from peers.machine.accelerator import Device, Kind, Precision, States
from peers.models.model import build
from peers.training.inner_optimizer import inner_optimizer
from peers.training.state import inner_state
from peers.training.state.files import STATE_FILE, remove_saved_state
from peers.training.state.inner_state import InnerState, setup_digest
from swarm.charter.manifest import Recipe, Training
from swarm.errors import DeviceError, StateError
from tests.unit.charter import samples
from tests.unit.peers.models.operations import OperationRecorder

CONFIG = {
    "vocab_size": 300,  # large enough for the embedding's states to be held in 8 bits
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
}
PLAIN = Training()
ADAMW = Training(recipe=Recipe(beta2=0.95, decays_vectors=False))
MUON = Training(recipe=Recipe(optimizer="muon", beta2=0.95, decays_vectors=False))
MATRIX = "model.layers.0.mlp.up_proj.weight"
EMBEDDING = "model.embed_tokens.weight"
DIGEST = "this set-up"
RESUMED = "the inner optimizer resumes from round 7"


def build_llama(*, is_tied: bool = True) -> nn.Module:
    return build(json.dumps({"model_type": "llama", **CONFIG, "tie_word_embeddings": is_tied}), seed=1)


def copy_llama(model: nn.Module) -> nn.Module:
    """Return a new model with the same weights, as a restarted trainer has."""
    restarted = build_llama()
    restarted.load_state_dict(model.state_dict())
    return restarted


def names_in_group(model: nn.Module, group: dict) -> set[str]:
    ids = {id(parameter) for parameter in group["params"]}
    return {name for name, parameter in model.named_parameters() if id(parameter) in ids}


def names_stepped_by_muon(model: nn.Module, training: Training = MUON) -> set[str]:
    return names_in_group(model, inner_optimizer(model, training).param_groups[0])


def step_randomly(model: nn.Module, optimizer: torch.optim.Optimizer, seed: int) -> None:
    generator = torch.Generator().manual_seed(seed)
    for parameter in model.parameters():
        parameter.grad = torch.randn(parameter.shape, generator=generator)
    optimizer.step()


def matrix_change_in_step(model: nn.Module, optimizer: torch.optim.Optimizer, seed: int) -> Tensor:
    """Make a random step, and return how it has changed one of the matrices."""
    matrix = model.get_parameter(MATRIX).detach()
    before = matrix.clone()
    step_randomly(model, optimizer, seed)
    return matrix - before


def save_state(folder: Path, model: nn.Module, optimizer: torch.optim.Optimizer, steps: int) -> None:
    """Save the optimizer's state as that after round 7."""
    warning = InnerState(folder, model, optimizer, DIGEST).save_if_due(round_number=7, steps=steps)
    assert not warning


def assert_same_weights(model: nn.Module, other: nn.Module) -> None:
    for parameter, other_parameter in zip(model.parameters(), other.parameters(), strict=True):
        assert torch.equal(parameter, other_parameter)


def test_charter_without_hyperparameters_has_the_first_releases_optimizer() -> None:
    model = build_llama()
    expected = torch.optim.AdamW(model.parameters(), lr=PLAIN.inner_lr, weight_decay=PLAIN.inner_weight_decay)

    optimizer = inner_optimizer(model, PLAIN)

    assert type(optimizer) is torch.optim.AdamW
    assert optimizer.defaults == expected.defaults
    (only_group,) = optimizer.param_groups
    assert len(only_group["params"]) == len(list(model.parameters()))


def test_vectors_are_spared_from_weight_decay() -> None:
    model = build_llama()

    matrices, vectors = inner_optimizer(model, ADAMW).param_groups

    assert matrices["weight_decay"] == 0.1
    assert matrices["betas"] == (0.9, 0.95)
    assert vectors["weight_decay"] == 0.0
    assert names_in_group(model, vectors) == {name for name, _ in model.named_parameters() if "norm" in name}


@pytest.mark.parametrize(("is_tied", "adamw_matrices"), [(True, {EMBEDDING}), (False, {EMBEDDING, "lm_head.weight"})])
def test_muon_gets_the_matrices_between_embeddings_and_head(is_tied: bool, adamw_matrices: set[str]) -> None:
    model = build_llama(is_tied=is_tied)

    muon_group, adamw_group, _ = inner_optimizer(model, MUON).param_groups

    assert "momentum" in muon_group
    assert names_in_group(model, muon_group) == {name for name, _ in model.named_parameters() if "_proj" in name}
    assert "betas" in adamw_group
    assert names_in_group(model, adamw_group) == adamw_matrices


def test_muon_leaves_out_the_head_of_a_wrapped_model() -> None:
    wrapped = nn.DataParallel(build_llama(is_tied=False))

    assert all("_proj" in name for name in names_stepped_by_muon(wrapped))


def test_muon_leaves_out_the_head_of_a_users_own_model() -> None:
    model = nn.Sequential(nn.Embedding(20, 8), nn.Linear(8, 20), nn.Linear(20, 8), nn.Linear(8, 20))

    assert names_stepped_by_muon(model) == {"1.weight", "2.weight"}


def test_muons_steps_are_as_long_as_adamws() -> None:
    """One learning rate therefore fits both."""

    def length_of_twentieth_step(training: Training) -> float:
        model = build_llama()
        optimizer = inner_optimizer(model, training)
        changes = [matrix_change_in_step(model, optimizer, seed) for seed in range(20)]
        return float(changes[-1].norm())

    assert 0.5 < length_of_twentieth_step(MUON) / length_of_twentieth_step(ADAMW) < 2


@pytest.mark.parametrize(
    ("kind", "precisions", "dtype"),
    [
        ("cuda", ("fp32", "bf16", "fp16"), torch.bfloat16),
        ("cuda", ("fp32", "fp16"), torch.float16),
        ("cuda", ("fp32",), torch.float32),
        ("cpu", ("fp32", "bf16"), torch.bfloat16),
        ("cpu", ("fp32", "fp16"), torch.float32),
    ],
)
def test_muon_multiplies_in_the_fastest_dtype_that_the_device_supports(
    kind: Kind, precisions: tuple[Precision, ...], dtype: torch.dtype
) -> None:
    def first_change_on(device: Device) -> Tensor:
        model = build_llama()
        # Muon has to choose its dtype itself, even under the autocast of a user's loop.
        with torch.autocast("cpu", torch.bfloat16):
            return matrix_change_in_step(model, inner_optimizer(model, MUON, device=device), seed=1)

    expected = first_change_on(Device("cuda", "a card", 2**30, ("fp32",)))

    with OperationRecorder() as recorder:
        change = first_change_on(Device(kind, "a card", 2**30, precisions))

    assert recorder.product_dtypes == {dtype}
    assert (change - expected).norm() < 0.05 * expected.norm()


def test_muon_takes_stacked_experts_only_in_runs_with_timed_rounds() -> None:
    """Earlier releases, whose rounds are not timed, took the experts' biases for matrices, and their runs keep that."""
    experts = {"num_local_experts": 3, "num_experts_per_tok": 2, "head_dim": 8}
    model = build(json.dumps({"model_type": "gpt_oss", **CONFIG, **experts}), seed=1)

    def expert_tensors_of_muon(training: Training) -> set[str]:
        return {name.split(".")[-1] for name in names_stepped_by_muon(model, training) if "experts" in name}

    assert expert_tensors_of_muon(msgspec.structs.replace(MUON, round_seconds=1.0)) == {"gate_up_proj", "down_proj"}
    assert expert_tensors_of_muon(MUON) == {"gate_up_proj_bias", "down_proj_bias"}


def test_muon_tolerates_an_empty_matrix() -> None:
    """A mixture of experts without a shared expert has such matrices."""
    model = nn.ParameterDict({"empty": nn.Parameter(torch.zeros(0, 4)), "full": nn.Parameter(torch.ones(4, 4))})
    optimizer = inner_optimizer(model, MUON)
    for parameter in model.values():
        parameter.grad = torch.ones_like(parameter)

    optimizer.step()

    assert (model["full"] < 1).all()


def test_saved_state_of_torchs_muon_is_resumed(tmp_path: Path) -> None:
    """Earlier releases used torch's own Muon, and saved its state."""
    old_model = build_llama()
    matrices = inner_optimizer(old_model, MUON).param_groups[0]["params"]
    old_optimizer = torch.optim.Muon(matrices, lr=MUON.inner_lr, weight_decay=0.1, adjust_lr_fn="match_rms_adamw")
    for seed in range(5):
        step_randomly(old_model, old_optimizer, seed)
    save_state(tmp_path, old_model, old_optimizer, steps=5)

    model = copy_llama(old_model)
    optimizer = inner_optimizer(model, MUON)
    assert InnerState(tmp_path, model, optimizer, DIGEST).start_message == RESUMED

    expected = matrix_change_in_step(old_model, old_optimizer, seed=5)
    assert (matrix_change_in_step(model, optimizer, seed=5) - expected).norm() < 0.05 * expected.norm()


def test_a_loops_own_checkpoint_restores_muon_and_adamw() -> None:
    model = build_llama()
    optimizer = inner_optimizer(model, MUON)
    step_randomly(model, optimizer, seed=1)

    restarted_model = copy_llama(model)
    restarted_optimizer = inner_optimizer(restarted_model, MUON)
    restarted_optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))

    # A scheduler's change of the rate must still take effect after loading.
    for group in (*optimizer.param_groups, *restarted_optimizer.param_groups):
        group["lr"] = 0.01
    step_randomly(model, optimizer, seed=2)
    step_randomly(restarted_model, restarted_optimizer, seed=2)
    assert_same_weights(restarted_model, model)


def test_embeddings_keep_states_of_32_bits() -> None:
    model = build_llama(is_tied=False)
    optimizer = inner_optimizer(model, ADAMW, states="8bit")

    step_randomly(model, optimizer, seed=1)

    # bitsandbytes calls the second moment "state2".
    assert optimizer.state[model.get_parameter(EMBEDDING)]["state2"].dtype == torch.float32
    assert optimizer.state[model.get_parameter("lm_head.weight")]["state2"].dtype == torch.uint8


def test_8_bit_embedding_state_from_an_earlier_release_is_resumed(tmp_path: Path) -> None:
    from bitsandbytes.optim.adamw import AdamW8bit

    old_model = build_llama()
    old_optimizer = AdamW8bit(old_model.parameters(), lr=PLAIN.inner_lr, weight_decay=PLAIN.inner_weight_decay)
    step_randomly(old_model, old_optimizer, seed=1)
    assert old_optimizer.state[old_model.get_parameter(EMBEDDING)]["state2"].dtype == torch.uint8
    save_state(tmp_path, old_model, old_optimizer, steps=1)

    model = copy_llama(old_model)
    optimizer = inner_optimizer(model, PLAIN, states="8bit")
    assert InnerState(tmp_path, model, optimizer, DIGEST).start_message == RESUMED

    step_randomly(old_model, old_optimizer, seed=2)
    step_randomly(model, optimizer, seed=2)
    assert_same_weights(model, old_model)


def test_unsupported_8_bit_state_is_refused_with_the_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    from bitsandbytes.optim import adamw

    monkeypatch.setattr(adamw, "AdamW8bit", Mock(side_effect=RuntimeError("no kernel for this device\nand more")))

    with pytest.raises(DeviceError, match=r"--inner-state 8bit does not work .*\(no kernel for this device\)"):
        inner_optimizer(build_llama(), ADAMW, states="8bit")


@pytest.mark.parametrize(
    ("training", "states"),
    [(PLAIN, "full"), (ADAMW, "full"), (MUON, "full"), (PLAIN, "8bit"), (MUON, "8bit")],
    ids=["plain", "adamw", "muon", "plain in 8 bits", "muon in 8 bits"],
)
def test_restart_resumes_the_optimizer_state_exactly(training: Training, states: States, tmp_path: Path) -> None:
    model = build_llama()
    optimizer = inner_optimizer(model, training, states)
    saved_state = InnerState(tmp_path, model, optimizer, DIGEST)
    assert not saved_state.start_message
    for seed in range(3):
        step_randomly(model, optimizer, seed)
    assert not saved_state.save_if_due(round_number=7, steps=3)

    restarted_model = copy_llama(model)
    restarted_optimizer = inner_optimizer(restarted_model, training, states)
    assert InnerState(tmp_path, restarted_model, restarted_optimizer, DIGEST).start_message == RESUMED

    for seed in range(3, 6):
        step_randomly(model, optimizer, seed)
        step_randomly(restarted_model, restarted_optimizer, seed)
    assert_same_weights(restarted_model, model)


@pytest.fixture
def state_file(tmp_path: Path) -> Path:
    """The file in which an AdamW has saved its state after one step."""
    model = build_llama()
    optimizer = inner_optimizer(model, ADAMW)
    step_randomly(model, optimizer, seed=1)
    save_state(tmp_path, model, optimizer, steps=1)
    return tmp_path / STATE_FILE


def restart_without_resuming(state_file: Path, digest: str = DIGEST) -> str:
    """Restart, assert that the optimizer begins afresh and the file is gone, and return the message about that."""
    model = build_llama()
    optimizer = inner_optimizer(model, ADAMW)
    message = InnerState(state_file.parent, model, optimizer, digest).start_message
    assert not optimizer.state
    assert not state_file.exists()
    return message


def test_state_of_another_set_up_is_dropped_and_reported(state_file: Path) -> None:
    message = restart_without_resuming(state_file, digest="another set-up")

    assert "another model, other hyperparameters or other data" in message


@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        pytest.param(lambda content: content[:-100], "is damaged", id="truncated"),
        pytest.param(lambda content: b"\x80\x04pickled", "is damaged", id="a pickle"),
        pytest.param(lambda content: content[:-4] + b"\xff\xff\xff\x7f", "a NaN or an infinity", id="ends in a NaN"),
    ],
)
def test_damaged_state_is_dropped_and_reported(state_file: Path, damage: Callable[[bytes], bytes], cause: str) -> None:
    state_file.write_bytes(damage(state_file.read_bytes()))

    assert cause in restart_without_resuming(state_file)


def test_removed_state_is_not_reported(state_file: Path) -> None:
    remove_saved_state(state_file.parent)

    assert not restart_without_resuming(state_file)


def test_saved_state_is_tied_to_its_model_hyperparameters_and_data() -> None:
    charter = samples.charter()

    digest = setup_digest(charter, [b"a", b"b"], "full")
    with_reordered_data = setup_digest(charter, [b"b", b"a"], "full")
    with_less_data = setup_digest(charter, [b"a"], "full")
    with_8_bit_states = setup_digest(charter, [b"a", b"b"], "8bit")

    assert with_reordered_data == digest
    assert len({digest, with_less_data, with_8_bit_states}) == 3


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The time as `InnerState` sees it, which a test sets through `now_s`."""
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(inner_state, "process_s", lambda: clock.now_s)
    monkeypatch.setattr("peers.training.state.whole.process_s", lambda: clock.now_s)
    return clock


def test_saving_takes_at_most_a_fiftieth_of_the_time_and_a_full_disk_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clock: SimpleNamespace
) -> None:
    clock.now_s = 100.0
    write_s = 3.0
    writes = 0

    def write_slowly_until_full(path: Path, parts: object, *, mode: int) -> None:
        nonlocal writes
        clock.now_s += write_s
        writes += 1
        if writes == 2:
            raise StateError("No space left on device")

    monkeypatch.setattr(inner_state, "replace_file", write_slowly_until_full)
    model = build_llama()
    optimizer = inner_optimizer(model, ADAMW)
    step_randomly(model, optimizer, seed=1)
    saved_state = InnerState(tmp_path, model, optimizer, DIGEST)

    # After the first save, none is due for fifty times as long as that one took.
    assert not saved_state.save_if_due(round_number=1, steps=1)
    assert not saved_state.save_if_due(round_number=2, steps=1)
    assert writes == 1
    clock.now_s += 50 * write_s - 1
    saved_state.save_if_due(round_number=3, steps=1)
    assert writes == 1

    clock.now_s += 2
    assert "No space left" in saved_state.save_if_due(round_number=4, steps=1)
    assert writes == 2

    # After a failure, the trainer neither tries nor warns again so soon.
    clock.now_s += 500
    assert not saved_state.save_if_due(round_number=5, steps=1)
    assert writes == 2


def test_large_state_is_saved_at_intervals_across_restarts_and_at_the_end(
    tmp_path: Path, clock: SimpleNamespace
) -> None:
    """To spare the disk, a large state gets a `pause_s` between saves. The first save comes after a tenth of it."""
    path = tmp_path / STATE_FILE
    model = build_llama()
    optimizer = inner_optimizer(model, ADAMW)
    step_randomly(model, optimizer, seed=1)

    def read_file() -> bytes:
        return path.read_bytes() if path.exists() else b""

    def saves_at(state: InnerState, time_s: int, *, is_last: bool = False) -> bool:
        """End a round at this time, and return whether the file has changed."""
        clock.now_s = time_s
        content_before = read_file()
        assert not state.save_if_due(round_number=time_s, steps=1, is_last=is_last)
        return read_file() != content_before

    state = InnerState(tmp_path, model, optimizer, DIGEST, pause_s=1000.0)
    assert [time_s for time_s in range(0, 2500, 50) if saves_at(state, time_s)] == [100, 1100, 2100]
    assert saves_at(state, 2500, is_last=True)

    # A trainer that resumes from a saved state waits the whole pause.
    restarted = InnerState(tmp_path, model, optimizer, DIGEST, pause_s=1000.0)
    assert not saves_at(restarted, 3400)
    assert saves_at(restarted, 3500)

    # Without a pause, as in runs whose rounds are not timed, there is no extra save at the end.
    without_pause = InnerState(tmp_path, model, optimizer, DIGEST)
    assert not saves_at(without_pause, 4000, is_last=True)
