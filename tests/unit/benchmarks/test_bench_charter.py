"""The whole node of `tapestry bench allreduce` has the rules that `tapestry found --member` writes."""

from pathlib import Path
from typing import Literal

import pytest
import torch
from msgspec.structs import replace

from benchmarks.allreduce.run import SECURE_IN_GROUPS
from benchmarks.engines.tapestry_peer import Introduction
from benchmarks.engines.tapestry_worker import VerifiedWorker
from benchmarks.workers.interface import Plan, Rendezvous, Site, WorkerContext
from peers.founding.options import RunOptions
from swarm.charter.manifest import SecureSum
from swarm.identity.key import Identity
from tests.charters import members_charter

PEERS = 4


@pytest.mark.parametrize(("aggregation_kind", "codec"), [("mean", "int8"), ("secure_sum", SECURE_IN_GROUPS)])
def test_the_whole_node_has_founds_checks_and_outer_step(
    tmp_path: Path, aggregation_kind: Literal["mean", "secure_sum"], codec: str
) -> None:
    options = RunOptions(name="run", config_json="{}", link_mbit=10_000, aggregation=aggregation_kind)
    founded = members_charter(options, {f"member-{number}": "DE" for number in range(PEERS)}, 32_000_000)
    plan = Plan(sites=(Site(),) * PEERS, codec=codec, elements=founded.model.parameters)
    context = WorkerContext(plan=plan, rank=0, rendezvous=Rendezvous(tmp_path), vector=torch.zeros(0))
    keys = [Identity.generate().peer_id for _ in range(PEERS)]
    introductions = [Introduction(peer=key, member=key, jurisdiction="DE", addresses=(), is_late=False) for key in keys]

    timed = VerifiedWorker()._draft_charter(context, introductions)

    assert (timed.quorum, timed.outer, timed.governance) == (founded.quorum, founded.outer, founded.governance)
    # The members have equal weights, so a cap changes nothing.
    planned = {"round_tokens": founded.weights.round_tokens, "cap_percent": founded.weights.cap_percent}
    assert replace(timed.weights, **planned) == founded.weights
    # All peers are in one region, so the rules for borders play no part.
    assert replace(timed.reduce, min_contributors=3, single_update_may_cross=False) == founded.reduce
    aggregation = founded.aggregation
    if isinstance(aggregation, SecureSum):  # its ranges follow from the size of the updates
        assert isinstance(timed.aggregation, SecureSum) and timed.aggregation.floor_steps
        floor = {"floor_rms": timed.aggregation.floor_rms, "floor_steps": timed.aggregation.floor_steps}
        aggregation = replace(aggregation, initial_rms=1.0, **floor)
    assert timed.aggregation == aggregation
