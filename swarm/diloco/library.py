"""Library use: a plain PyTorch loop takes part with three changed lines.

    with swarm.join(charter="charter.toml", bootstrap=[addr]) as run:
        optimizer = run.wrap(model, torch.optim.AdamW(model.parameters(), lr=4e-4))
        while not optimizer.is_finished:
            ...loss.backward(); optimizer.step(); optimizer.zero_grad()

Ctrl+C in such a block ends the loop after its step: the model then holds the Shared Base, and the node has saved its
state. `run = swarm.join(...)` with `run.close()` at the end works too; Ctrl+C then interrupts at once.

Several ranks are one peer: `torchrun --standalone --nproc-per-node 8 loop.py`. The loop calls `init_process_group()`
before `join`, and DistributedDataParallel or `fully_shard` keeps the model together.

The loop's own process is the trainer, and nothing but its author keeps it off the network: its isolation is "none". If
`tapestry peer --trainer` starts the same script, the script is sandboxed.
"""

import json
import logging
import os
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Self

from swarm.charter import files, signing
from swarm.charter.signing import SignedCharter
from swarm.clock import process_s
from swarm.diloco.given import FirstRanksNode, GivenNode, is_given
from swarm.diloco.interrupts import Interrupts
from swarm.diloco.ranks import ALONE, Ranks, ranks_here
from swarm.errors import ModelError, NetworkError, PolicyError, TapestryError, UnlabelledDataError, UsageError
from swarm.events import AnyEvent, NodeStopped, Note
from swarm.net.invite import ways_in
from swarm.node.lifecycle.config import ANY_PORT, NodeConfig
from swarm.node.lifecycle.paths import default_state
from swarm.node.lifecycle.spawn import NodeProcess, wait_for_charter
from swarm.node.lifecycle.unlabelled import require_label
from swarm.node.training.memory import for_vectors
from swarm.sandbox.levels import NONE, UNCONFINED, is_enough, refusal
from swarm.sandbox.start import SCRATCH_NAME
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.lattice import join_all, restrictions_of
from swarm.sovereignty.policy import OPEN_ONLY, Policy, read_policy
from swarm.sovereignty.reasons import Reason
from swarm.storage.disk import read_file
from swarm.storage.policies import keep_policy

if TYPE_CHECKING:
    import torch

    from swarm.diloco.optimizer import SwarmOptimizer
    from swarm.node.training.link import TrainerEnd

_log = logging.getLogger("tapestry")
START_LIMIT_S = 120.0
_LOOK_EVERY_S = 0.2
_LEAVING = b"\nleaving the run after this step; Ctrl+C again interrupts at once\n"
PathText = str | Path


def log_note(note: Note) -> None:
    _log.log(logging.WARNING if note.is_warning else logging.INFO, "%s", note.text)


class Swarm:
    """This process's place in a run; `close` (or leaving a `with` block) leaves the swarm cleanly."""

    def __init__(
        self,
        node: NodeProcess | GivenNode | FirstRanksNode,
        signed: SignedCharter,
        ranks: Ranks = ALONE,
        state: Path = Path(),
    ) -> None:
        self._node = node
        self.state = state
        """The peer's state folder."""
        self._ranks = ranks
        self._signed = signed
        self.charter = signed.charter
        self.run_id = signing.run_id(self.charter)
        self._score: Callable[[torch.nn.Module], float] | None = None
        self._optimizer: SwarmOptimizer | None = None
        self._has_left = False
        self._happened: list[AnyEvent] = []
        """Events that were read during a wait or at the end, for the next call of `events`."""
        self._interrupts = Interrupts(self._end_after_the_step)

    @property
    def round(self) -> int:
        """The round that the loop trains for; after the end the last round, before `wrap` 0."""
        if self._optimizer is None:
            return 0
        return self._optimizer.final_round if self._optimizer.is_finished else self._optimizer.round

    def wrap(self, model: "torch.nn.Module", optimizer: "torch.optim.Optimizer") -> "SwarmOptimizer":
        """Returns an optimizer that also takes part in rounds; `model` holds the Shared Base when this returns.

        Load no weights afterwards: the first step refuses them. The optimizer's own state may be loaded.
        Frozen parameters stay out of the rounds, unless the charter was made with them.

        Raises:
            NetworkError: the node process has ended, for example because this model is not the charter's.
            ModelError: nothing keeps the models of several ranks together; or the model's adapter, frozen weights or
                trainable parameters are not the charter's.
        """
        from swarm.diloco.optimizer import SwarmOptimizer
        from swarm.diloco.parameters import is_kept_together, unwrapped, vector_in
        from swarm.diloco.ranked_end import RankedEnd
        from swarm.diloco.sketch import SKETCH_NAME, check_frozen
        from swarm.node.training.shared_vectors import SharedVectors

        if self._has_left:
            raise NetworkError("this loop has left the run: call run.wrap inside `with swarm.join(...)`")
        if self._ranks.count > 1 and not is_kept_together(model):
            raise ModelError(
                f"{self._ranks.count} ranks would train {self._ranks.count} models: put the model into "
                "DistributedDataParallel, or fully_shard it, before run.wrap"
            )
        charter, first = self.charter, self._link
        named = vector_in(model, charter.model)
        if charter.model.is_adapter:
            check_frozen(unwrapped(model), read_file(self.model_files() / SKETCH_NAME) or b"", charter.model.origin)
        shared = SharedVectors(self._node.shared_fd, self._node.file_fd, self.state)
        end = RankedEnd(first, self._ranks) if first is None or self._ranks.count > 1 else first
        self._optimizer = SwarmOptimizer(
            model, optimizer, end, shared, charter.training, charter.reduce.chunk_elements, self._ranks, named
        )
        self._optimizer.score_with = self._score
        return self._optimizer

    def model_files(self) -> Path:
        """Waits for the tokenizer, chat template and licence of the run's adopted model. Returns their verified folder.

        Every rank calls this, before `wrap`.

        Raises:
            UsageError: the run has adopted no model folder.
            NetworkError: the node process has ended.
        """
        from swarm.corpora import (
            mailbox,  # numpy
            model_files,  # numpy
        )

        if not self.charter.model.files_digest:
            raise UsageError("this run has adopted no model folder, so it has no such files: bring your own")
        self.wait_until(partial(mailbox.has_model_files, self.state / SCRATCH_NAME))
        return self.state / model_files.FOLDER_NAME

    def wait_until(self, is_here: Callable[[], bool]) -> None:
        """Waits for files that the node fetches, and logs its notes on them. Raises NetworkError if it ends first."""

        def wait() -> bytes:
            assert self._link is not None, "it is the first rank's"
            while not is_here():
                if self._link.has_word(_LOOK_EVERY_S):
                    raise NetworkError("the node ended before the model's files were here")
                while (stamped := self._node.next_event(0.0)) is not None:
                    self._happened.append(event := stamped.event)
                    if isinstance(event, Note) and event.holds_up == "files":
                        log_note(event)
            return b""

        self._ranks.tell(wait)

    @property
    def has_own_node(self) -> bool:
        """Whether this process has started the node. Otherwise a peer or the first rank has."""
        return isinstance(self._node, NodeProcess)

    @cached_property
    def _link(self) -> "TrainerEnd | None":
        """The first rank's end of the socket to the node, behind the node's first message."""
        from swarm.node.training.link import TrainerEnd

        link = None if self._node.control is None else TrainerEnd(self._node.control)
        if link is not None and self.has_own_node:
            link.await_charter()
        return link

    def score_with(self, score: "Callable[[torch.nn.Module], float]") -> None:
        """Lets this peer vote on new bases, in runs whose charter asks members for it (`[quality]`).

        Args:
            score: the model's loss on this peer's own held-out data, the lower the better. It is called with the
                wrapped model, which holds a candidate base meanwhile, while the loop waits in `optimizer.step()`.
        """
        self._score = score
        if self._optimizer is not None:
            self._optimizer.score_with = score

    def events(self) -> list[AnyEvent]:
        """Events since the last call, in order."""
        happened, self._happened = self._happened, []
        while (stamped := self._node.next_event(0.0)) is not None:
            happened.append(stamped.event)
        return happened

    def where(self) -> bytes:
        """The process id, descriptors, state folder and charter with which other ranks find this one's node."""
        words = (
            os.getpid(),
            self._node.shared_fd,
            self._node.file_fd,
            str(self.state),
            files.encode_toml(self._signed),
        )
        return json.dumps(words).encode()

    def close(self) -> None:
        """Leaves the swarm; the node saves its state first."""
        self._has_left = True
        self._node.close()

    def __enter__(self) -> Self:
        if not isinstance(self._node, GivenNode):  # the peer that started this script handles Ctrl+C itself
            self._interrupts.watch()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._interrupts.release()
        self.close()
        if isinstance(self._node, NodeProcess):
            self._node.outcome()  # waits until its last events are here
        self._happened = self.events()
        saved = [event.saved for event in self._happened if isinstance(event, NodeStopped)]
        was_cut_short = error is not None or (self._optimizer is not None and self._optimizer.is_interrupted)
        if saved:
            _log.log(logging.WARNING if was_cut_short else logging.INFO, "left the run; saved: %s", saved[-1])

    def _end_after_the_step(self) -> bool:
        """Asks the loop for a clean end. Returns False if no loop would notice."""
        if self._optimizer is None or self._optimizer.is_finished:
            return False
        self._optimizer.is_interrupted = True
        if not isinstance(self._node, NodeProcess):
            return True  # the first rank is interrupted as well, and asks its node
        self._node.ask_to_stop()
        with suppress(OSError):  # not through `print`, which the signal may have interrupted
            os.write(2, _LEAVING)
        return True


def join(
    *,
    charter: PathText | None = None,
    bootstrap: Sequence[str] | str = (),
    policy: PathText | None = None,
    identity: PathText | None = None,
    passport: PathText | None = None,
    jurisdiction: str | None = None,
    state: PathText | None = None,
    listen: Sequence[str] = ANY_PORT,
    run_id: str | None = None,
    max_rounds: int | None = None,
    memory_gb: float | None = None,
) -> Swarm:
    """Starts the node process and waits until it has verified the run's charter.

    If `tapestry peer --trainer` has started this script, the node runs already. The peer's own settings then count, and
    all arguments are ignored. Of several ranks, the first one starts the node, and its arguments count.

    Args:
        charter: charter file; fetched from the swarm if left out.
        bootstrap: invites or multiaddrs to join through, or a single one.
        policy: policy file that labels the data this loop trains on; `policy.toml` beside the charter if there is one.
            Without either the data of an open run counts as open, with a warning; a members' run is refused.
        identity: key file; made in the state folder if left out.
        passport: passport file; needed unless the run is open.
        jurisdiction: a country's name or ISO 3166 code, for a volunteer in an open run.
        state: state folder; `$XDG_STATE_HOME/tapestry/default` if left out.
        listen: multiaddrs to listen on.
        run_id: the run to insist on.
        max_rounds: stop when the Shared Base has reached this round.
        memory_gb: the most memory for the node's vectors; half of what is free if left out. The rest lie in files.

    Raises:
        UsageError: nothing to join through, a damaged invite, or a file that does not exist.
        UnlabelledDataError: a members' run, and nothing says what the data may be used for.
        PolicyError: the policy demands a trainer that is isolated.
        NetworkError: the node could not come up; the message is its cause.
    """
    ranks = ranks_here()
    if is_given():
        return _take_place(GivenNode(), ranks)
    if not ranks.is_first:
        return _join_first_rank(ranks)
    with _failure_told_to(ranks):
        if not bootstrap and charter is None:
            raise UsageError("give swarm.join a charter file, a bootstrap address, or both")
        ways = ways_in([bootstrap] if isinstance(bootstrap, str) else bootstrap, run_id)
        folder = Path(state) if state is not None else default_state()
        rules = _policy(policy, charter)
        keep_policy(folder, rules)
        node = NodeProcess(
            NodeConfig(
                join=ways.addresses,
                state=str(folder),
                listen=tuple(listen),
                identity=_text(identity),
                passport=_text(passport),
                jurisdiction=jurisdiction,
                policy=rules.digest,
                restrictions=join_all(restrictions_of(dataset, rules.isolation) for dataset in rules.datasets),
                data=tuple(DataUsed.of(dataset) for dataset in rules.datasets),
                charter=_text(charter),
                run_id=ways.run_id,
                max_rounds=max_rounds,
                vectors_bytes=for_vectors(memory_gb),
                needs_frozen=True,  # the node fetches them only once the loop has searched for them
                began_s=process_s(),
            )
        )
        try:
            ready, _ = wait_for_charter(node, START_LIMIT_S)
            signed = files.read(Path(ready.path))
            require_label(rules.digest, signed.charter)
        except BaseException as error:
            node.close()
            if isinstance(error, NetworkError):
                _require_label_in(folder, rules.digest)
            raise
        if rules.digest == OPEN_ONLY.digest:
            _log.warning(
                "open run, no policy: what this loop trains on is taken to be open data (policy=FILE labels it)"
            )
        joined = Swarm(node, signed, ranks, folder.absolute())
        ranks.tell(joined.where)
        return joined


@contextmanager
def _failure_told_to(ranks: Ranks) -> Generator[None]:
    """Tells the other ranks if the first one fails to join: they wait for its node."""
    try:
        yield
    except BaseException:
        ranks.tell(lambda: b"")
        raise


def _join_first_rank(ranks: Ranks) -> Swarm:
    """Joins from another rank, once the first one has started the node. Raises NetworkError if that failed."""
    where = ranks.tell(lambda: b"")
    if not where:
        raise NetworkError("the first rank could not join: its error says why")
    process, shared_fd, file_fd, state, charter = json.loads(where)
    return Swarm(FirstRanksNode(process, shared_fd, file_fd), files.decode_toml(charter), ranks, Path(state))


def _require_label_in(folder: Path, policy: str) -> None:
    """Raises UnlabelledDataError if the node has refused unlabelled data, so that this cause has its own type."""
    try:
        charter = files.read(folder / "charter.toml").charter
    except TapestryError:
        return  # the node did not get as far as a charter
    require_label(policy, charter)


def _take_place(node: GivenNode, ranks: Ranks) -> Swarm:
    """Joins as a peer's trainer, once the peer's node has verified the charter.

    Raises:
        UsageError: this rank has not met the others.
    """
    from swarm.node.training.link import TrainerEnd

    if node.control is None and ranks.is_first:
        raise UsageError("a script on several devices calls torch.distributed.init_process_group() before swarm.join()")

    def await_charter() -> bytes:
        assert node.control is not None, "it is the first rank's"
        return TrainerEnd(node.control).await_charter().encode()

    return Swarm(node, files.decode_toml(ranks.tell(await_charter).decode()), ranks, node.state)


def _policy(policy: PathText | None, charter: PathText | None) -> Policy:
    """The policy for the loop's data. In an open run without a policy, the built-in one takes all data for open."""
    path = Path(policy) if policy is not None else None
    if path is None and charter is not None:
        beside = Path(charter).with_name("policy.toml")
        path = beside if beside.exists() else None
    if path is not None:
        read = read_policy(path)
        if not is_enough(NONE, read.isolation):
            cause = f"{refusal(*UNCONFINED, read.isolation)}: start it with tapestry peer --trainer"
            raise PolicyError(cause, Reason.ISOLATION_TOO_LOW)
        if not read.datasets:
            raise UnlabelledDataError(f"{path} has no [[dataset]]: data without a label is refused")
        return read
    if charter is not None:
        require_label(OPEN_ONLY.digest, files.read(Path(charter)).charter)
    return OPEN_ONLY  # without a charter file, the node checks the charter that it fetches


def _text(path: PathText | None) -> str | None:
    if path is None:
        return None
    if not Path(path).exists():
        raise UsageError(f"{path} does not exist")
    return str(Path(path).absolute())
