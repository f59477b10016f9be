"""Real updates of a LoRA adapter pass through secure sums and guards, with the charter that `charter new` writes.

A *secure sum* hides each member's update in the total. It rounds updates to a fixed range, which has to suit their
size. *Guards* leave out updates that look broken, and must not mistake an unusual but honest member for that.

Shapes: R rounds, P members, N elements of the adapter, n elements of a chunk.
"""

from pathlib import Path

import numpy as np
import pytest
import torch
from numpy.typing import NDArray

from peers.models.lora.frozen import load_adapted
from peers.models.loss import single_sequence_loss
from peers.models.model import load_vector, vector_parameters
from peers.privacy.gradients import PerSample
from peers.privacy.keystream import Keystream
from peers.training.inner_optimizer import inner_optimizer
from peers.training.learning_rate import share_at
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.manifest import Charter, SecureSum
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.judge import Judge
from swarm.vector.flatten import gather
from tests.command_line import tapestry
from tests.lab.privacy.sums import SecureMeans
from tests.long import LONG
from tests.unit.peers.models.checkpoints import write_llama_checkpoint
from tests.unit.peers.privacy.fixed_entropy import fixed_entropy

ROUNDS = 3
MEMBERS = 4
PRIVATE_MEMBER = 3
"""The index of the member that adds noise to its gradients, for differential privacy."""
TOKENS_PER_MEMBER = 10
"""Each member's text uses this many tokens of its own, as if it were in another language."""


def run_charter_new(folder: Path, *options: object, exit_code: int = 0) -> str:
    """Draft `folder/charter.toml`, for an adapter on `folder/model` with secure sums. Return the command's output."""
    arguments = ["--name", "x", "--region", "eu=DE", "--genesis", Identity.generate().peer_id, "--lora", 8]
    arguments += [f"--member=m{number}={Identity.generate().peer_id}" for number in range(3)]
    arguments += ["--adopt", folder / "model", "--aggregation", "secure_sum", "--inner-steps", 3]
    return tapestry("charter", "new", folder / "charter.toml", *arguments, *options, code=exit_code)


@pytest.fixture(scope="module")
def run_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("run")
    write_llama_checkpoint(folder / "model")
    run_charter_new(folder)
    return folder


@pytest.fixture(scope="module")
def charter(run_folder: Path) -> Charter:
    return files.read(run_folder / "charter.toml").charter


@pytest.fixture(scope="module")
def updates_RPN(run_folder: Path, charter: Charter) -> NDArray[np.float32]:
    """The members' updates in the first rounds. They take turns on one model, each with an optimizer of its own."""
    training = charter.training
    model = load_adapted(run_folder / "model", charter.model.adapter).train()
    per_sample = PerSample(model, single_sequence_loss(model))
    optimizers = [inner_optimizer(model, training) for _ in range(MEMBERS)]
    text_generator = np.random.default_rng(0)
    noise = Keystream(fixed_entropy("updates"))

    def read_adapter() -> NDArray[np.float32]:
        adapter_N = np.empty(charter.model.parameters, np.float32)
        with torch.no_grad():
            gather(vector_parameters(model), adapter_N)
        return adapter_N

    def train(member: int, round_number: int) -> None:
        for step in range(training.inner_steps):
            tokens = TOKENS_PER_MEMBER * member + text_generator.integers(TOKENS_PER_MEMBER, size=32)
            gradient_N = per_sample.clipped_sum([tokens], max_norm=1.0)
            if member == PRIVATE_MEMBER:
                gradient_N = noise.add_noise(gradient_N, 1.0)
            per_sample.set_gradient(gradient_N)
            for group in optimizers[member].param_groups:
                group["lr"] = training.inner_lr * share_at(training, charter.lr_decay, round_number, step)
            optimizers[member].step()

    base_N = read_adapter()
    updates_RPN = np.empty((ROUNDS, MEMBERS, base_N.size), np.float32)
    for round_number, updates_PN in enumerate(updates_RPN, start=1):
        for member in range(MEMBERS):
            load_vector(model, base_N)
            train(member, round_number)
            updates_PN[member] = base_N - read_adapter()
        base_N -= updates_PN.mean(axis=0)
    return updates_RPN


@LONG
def test_secure_sums_keep_uniform_weights_and_waiting_trainers(tmp_path: Path) -> None:
    """This holds even with timed rounds, which otherwise weigh updates by their tokens."""
    write_llama_checkpoint(tmp_path / "model")

    run_charter_new(tmp_path, "--round-seconds", 60)

    charter = files.read(tmp_path / "charter.toml").charter
    assert charter.training.due == "seconds"
    assert charter.weights.policy == "uniform"
    assert charter.training.waits


@pytest.mark.parametrize("option", ["--weights tokens", "--quorum committee"])
def test_options_that_contradict_secure_sums_are_refused_by_name(tmp_path: Path, option: str) -> None:
    error = run_charter_new(tmp_path, *option.split(), exit_code=1)

    assert f"{option} does not go with secure sums" in error


@LONG
def test_secure_means_are_near_the_true_ones_from_round_1_on(
    charter: Charter, updates_RPN: NDArray[np.float32]
) -> None:
    """The charter's range is fitted to the adapter's small first updates, which the default range would drown."""
    assert isinstance(charter.aggregation, SecureSum)
    fitted = SecureMeans(charter.aggregation)
    default = SecureMeans(SecureSum())

    for updates_PN in updates_RPN:
        fitted.mean(updates_PN)
        default.mean(updates_PN)

    # These are the relative errors of each round's mean.
    assert max(fitted.errors) < 0.1
    assert default.errors[0] > 1


@LONG
def test_guards_keep_updates_from_other_languages_and_from_a_private_member(
    charter: Charter, updates_RPN: NDArray[np.float32]
) -> None:
    warnings: list[str] = []
    judge = Judge(warnings.append)
    codec = Run(charter).codec

    for updates_PN in updates_RPN:
        for chunks_Pn in np.split(updates_PN, 4, axis=1):
            guarded = GuardedSum(codec, judge, weight=MEMBERS, elements=chunks_Pn.shape[1])
            for member, chunk_n in enumerate(chunks_Pn):
                is_private = member == PRIVATE_MEMBER
                guarded.add_part(PeerId(str(member)), codec.encode(chunk_n), weight=1, may_be_noise=is_private)
            assert not guarded.merge().left_out

    assert not warnings
