"""The commands of `tapestry run`, as a member types them against a simulated run.

Each returns the command's `Outcome`: the `lines` that it prints, and the `fields` of its JSON output. By default,
member 0 runs the command, with an invite to peer 0. A change that needs more signatures is written to a proposal file.
"""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

from peers.cli.run import restart, sign
from peers.cli.run.ban import ban_peers
from peers.cli.run.finish import finish_run
from peers.cli.run.set_ import SetOptions, set_values
from peers.cli.run.visit import Outcome, Visit, check_founder
from swarm.charter import proposal
from swarm.charter.manifest import Founders
from swarm.charter.restart import SignedRestart
from tests.simulated.steering import run_as_member
from tests.simulation import MEMBER_KEYS, Simulation


def unanimous_founders(count: int) -> Founders:
    """Return the first `count` members as founders, who must all sign a restart or a rollback."""
    return Founders(keys=tuple(key.peer_id for key in MEMBER_KEYS[:count]), threshold=count)


async def run_set(sim: Simulation, options: SetOptions, through: int = 0) -> Outcome:
    return await run_as_member(sim, partial(set_values, options), through=through)


async def run_ban(sim: Simulation, peers: Sequence[str], reason: str = "why") -> Outcome:
    return await run_as_member(sim, partial(ban_peers, list(peers), reason))


async def run_finish(sim: Simulation, *, rounds: int | None, through: int = 0) -> Outcome:
    """End the run after this many more rounds, or with 0, cancel such an order."""
    return await run_as_member(sim, partial(finish_run, rounds), through=through)


async def run_rollback(sim: Simulation, *, to_round: int, keep_rate: bool = False, member: int = 0) -> Outcome:
    return await run_as_member(
        sim, partial(restart._go_back, to_round, or_earlier=False, keep_rate=keep_rate), check_founder, member=member
    )


async def run_recover(sim: Simulation) -> Outcome:
    return await run_as_member(sim, partial(restart._recover, anyway=False), check_founder)


async def run_sign_file(sim: Simulation, file: object, *, member: int) -> Outcome:
    """Add a member's signature to the proposal file that an earlier outcome has named."""
    path = Path(str(file))
    return await run_as_member(sim, partial(_sign, read_proposal(path), path), sign._check_signer, member=member)


async def run_sign_open(sim: Simulation, *, member: int, through: int = 0, name: str = "") -> Outcome:
    """Add a member's signature to the only proposal that the peers are sharing, or to the one with this name."""

    async def command(visit: Visit) -> Outcome:
        documents, _ = await sign.find_open_proposal(name, visit)
        return await _sign(documents, None, visit)

    return await run_as_member(sim, command, sign._check_signer, member=member, through=through)


def read_proposal(path: Path) -> list[proposal.Document]:
    return proposal.decode(path.read_bytes())


async def _sign(documents: Sequence[proposal.Document], file: Path | None, visit: Visit) -> Outcome:
    if isinstance(documents[0], SignedRestart):
        return await sign.sign_restart(documents, file, visit)
    return await sign.sign_documents(documents, file, visit)
