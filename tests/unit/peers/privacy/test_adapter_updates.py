"""Real updates of an adapter under secure sums and under guards, with the charters that `charter new` writes.

Shapes: R rounds, P members, N elements of the adapter.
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

ROUNDS, PRIVATE = 3, 3
"""The fourth member adds noise."""


def new(folder: Path, *more: object, code: int = 0) -> str:
    words = ["--name", "x", "--region", "eu=DE", "--genesis", Identity.generate().peer_id, "--lora", 8]
    words += [f"--member=m{number}={Identity.generate().peer_id}" for number in range(3)]
    words += ["--adopt", folder / "model", "--aggregation", "secure_sum", "--inner-steps", 3]
    return tapestry("charter", "new", folder / "charter.toml", *words, *more, code=code)


@pytest.fixture(scope="module")
def founded(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Charter, str]:
    folder = write_llama_checkpoint(tmp_path_factory.mktemp("run") / "model").parent
    said = new(folder)
    return folder, files.read(folder / "charter.toml").charter, said


@pytest.fixture(scope="module")
def updates_RPN(founded: tuple[Path, Charter, str]) -> NDArray[np.float32]:
    """Each member has tokens of its own, as in another language."""
    folder, charter, _ = founded
    model = load_adapted(folder / "model", charter.model.adapter).train()
    training = charter.training
    per_sample = PerSample(model, single_sequence_loss(model))
    random = np.random.default_rng(0)
    inners = [inner_optimizer(model, training) for _ in range(4)]
    stream = Keystream(fixed_entropy("updates"))
    found_RPN = np.empty((ROUNDS, len(inners), charter.model.parameters), np.float32)
    base_N = np.empty(charter.model.parameters, np.float32)
    gather(vector_parameters(model), base_N)
    for number, updates_PN in enumerate(found_RPN, start=1):
        for member, inner in enumerate(inners):
            load_vector(model, base_N)
            for step in range(training.inner_steps):
                gradient_N = per_sample.clipped_sum([10 * member + random.integers(10, size=32)], 1.0)
                per_sample.set_gradient(stream.add_noise(gradient_N, 1.0) if member == PRIVATE else gradient_N)
                for group in inner.param_groups:
                    group["lr"] = training.inner_lr * share_at(training, charter.lr_decay, number, step)
                inner.step()
            with torch.no_grad():
                gather(vector_parameters(model), updates_PN[member])
        np.subtract(base_N, updates_PN, out=updates_PN)
        base_N -= updates_PN.mean(axis=0)
    return found_RPN


@LONG
def test_secure_sums_keep_uniform_weights_and_waiting_trainers(tmp_path: Path) -> None:
    write_llama_checkpoint(tmp_path / "model")
    new(tmp_path, "--round-seconds", 60)
    charter = files.read(tmp_path / "charter.toml").charter
    assert (charter.weights.policy, charter.training.waits, charter.training.due) == ("uniform", True, "seconds")


@pytest.mark.parametrize("typed", ["--weights tokens", "--no-wait", "--quorum committee"])
def test_options_that_contradict_secure_sums_are_refused_by_name(tmp_path: Path, typed: str) -> None:
    assert f"{typed.removesuffix(' 2')} does not go with secure sums" in new(tmp_path, *typed.split(), code=1)


@LONG
def test_secure_means_are_near_the_true_ones_from_round_1_on(
    founded: tuple[Path, Charter, str], updates_RPN: NDArray[np.float32]
) -> None:
    rule = founded[1].aggregation
    assert isinstance(rule, SecureSum)
    fitted = SecureMeans(rule)
    usual = SecureMeans(SecureSum())
    for updates_PN in updates_RPN:
        fitted.mean(updates_PN)
        usual.mean(updates_PN)
    assert max(fitted.errors) < 0.1, (fitted.errors, usual.errors)
    assert usual.errors[0] > 1, (fitted.errors, usual.errors)


@LONG
def test_guards_keep_updates_from_other_languages_and_from_a_private_member(
    founded: tuple[Path, Charter, str], updates_RPN: NDArray[np.float32]
) -> None:
    messages: list[str] = []
    judge = Judge(messages.append)
    codec = Run(founded[1]).codec
    for updates_PN in updates_RPN:
        for chunks_Pn in np.split(updates_PN, 4, axis=1):
            guarded = GuardedSum(codec, judge, len(chunks_Pn), np.empty(chunks_Pn.shape[1], np.float32))
            for member, chunk_n in enumerate(chunks_Pn):
                guarded.add_part(PeerId(str(member)), codec.encode(chunk_n), 1, may_be_noise=member == PRIVATE)
            assert not guarded.merge().left_out
    assert not messages
