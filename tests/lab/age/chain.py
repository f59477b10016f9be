"""Signs a long chain of commit records in the shape of the public run: its charter, 50 peers and its chunk count.

The model behind it is small. Rosters, votes and hashes are real, and every peer accepts them. The digests of results
are made up, and so are those of all states but the ones that peers start from.
"""

from collections.abc import Collection, Iterator
from pathlib import Path

import blake3
import numpy as np
from msgspec.structs import replace

from benchmarks.home import charters
from swarm.chain.committee import service_after
from swarm.chain.joins import read_join
from swarm.chain.position import ChainPosition
from swarm.chain.records import Record, Value, pack_value, value_digest
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet, build_roster
from swarm.charter import files, manifest
from swarm.charter import passport as passports
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.clock import unix_s
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.round.local_peer import VOLUNTEER_S
from swarm.vector.digest import state_digest
from swarm.vector.grid import Grid

PEERS = 50
ALWAYS_ON = 3
"""Peer 0 is the server, and peers 1 and 2 are dialable PCs. These three vote."""
_CHUNK_ELEMENTS = 256
_ROUND_S = 1.0
"""The public run has 300 s. A newcomer waits for the next round, which would hide the time that is measured."""


class OldRun:
    """The charter and the keys of a run, and its chain."""

    def __init__(self) -> None:
        public = charters.with_our_keys(charters.founded_charter(10**9, 20), 0)
        grid = Grid(Run(public).grid.chunks * _CHUNK_ELEMENTS, _CHUNK_ELEMENTS)
        base_N = np.random.default_rng(0).normal(0.0, 0.02, grid.elements).astype(np.float32)
        self.vectors = (base_N, *Run(public).outer_optimizer.zero_state(base_N.size))
        self._state = state_digest(grid, base_N, self.vectors[1:])
        now_s = int(unix_s())
        charter = replace(
            public,
            run=manifest.RunTable(name="age", created=now_s, expires=now_s + VOLUNTEER_S),
            model=replace(public.model, parameters=grid.elements, state_digest=self._state.hex()),
            reduce=replace(public.reduce, chunk_elements=_CHUNK_ELEMENTS),
            training=replace(public.training, round_seconds=_ROUND_S),
        )
        self.run = Run(charter)
        self.keys = [charters.identity(number, 0) for number in range(PEERS)]
        server, *volunteers = self.keys
        code = charters.JURISDICTION
        until_s = passports.RUN_END
        signed = [passports.issue(charters.FOUNDER, charter, server.peer_id, code, until_s, now_s)]
        signed += [passports.volunteer(key, charter, code, now_s + VOLUNTEER_S, now_s) for key in volunteers]
        self.passports = [passports.encode(passport) for passport in signed]

    def write_charter(self, path: Path) -> None:
        files.write(path, sign_charter(SignedCharter(charter=self.run.charter), charters.FOUNDER))

    def records(self, stops: Collection[int], *, keeps_joins: bool) -> Iterator[bytes]:
        """The records from round 1 on. After each round in `stops`, the state is `vectors`.

        With `keeps_joins` all participants have signed joins, as in the runs of several members.
        """
        run = self.run
        position = ChainPosition.genesis(self.run)
        keys = {key.peer_id: key for key in self.keys}
        first_joins = {key.peer_id: self._join(number) for number, key in enumerate(self.keys)}
        signed_joins = [wire.seal(keys[peer], join) for peer, join in first_joins.items()]
        joined = [(sealed, read_join(sealed, run)[1]) for sealed in signed_joins]
        participants = tuple(
            sorted((participant for _, participant in joined), key=lambda participant: participant.peer)
        )
        for number in range(1, max(stops) + 1):
            ballot = position.voter_set.ballot(run.id, number, 1)
            listed = wire.Roster(run.id, number, ballot, tuple(sealed for sealed, _ in joined))
            if not keeps_joins:
                listed = build_roster(run, position.voter_set, number, ballot, joined)
            joins = tuple(
                wire.seal(
                    keys[peer],
                    replace(first_joins[peer], round=number, ballot=ballot, base_digest=position.state_digest),
                )
                for peer in (sealed.author for sealed in listed.joins)
            )
            roster = Roster(number, ballot, participants, (0,) * PEERS)
            chunks = run.of_round(number).grid.chunks
            everyone = roster.bitmap(index for index, participant in enumerate(participants) if participant.contributes)
            made_up = blake3.blake3(number.to_bytes(8)).digest(32 * (chunks + 1))
            value = Value(
                run_id=run.id,
                epoch=0,
                round=number,
                previous=position.digest,
                base_digest=position.state_digest,
                roster=wire.seal(keys[ballot.leader], replace(listed, joins=joins)),
                weights=(),
                chunk_digests=tuple(made_up[at : at + 32] for at in range(0, 32 * chunks, 32)),
                contributors=(everyone,) * chunks,
                state_digest=self._state if number in stops else made_up[-32:],
                service=service_after(position.voter_set.service, roster, [everyone]),
            )
            encoded = pack_value(value)
            vote = wire.Vote(run.id, number, ballot, value_digest(encoded))
            voters: list[Identity] = [keys[peer] for peer in sorted(position.voter_set.voters)]
            yield wire.encode(Record(encoded, tuple(wire.seal(key, vote) for key in voters)))
            after = VoterSet.after(run, roster, position.voter_set, value.service, value.absent)
            position = ChainPosition(number, vote.value_digest, after, value.state_digest, position.rules)

    def _join(self, number: int) -> wire.Join:
        return wire.Join(
            run_id=self.run.id,
            round=1,
            ballot=wire.Ballot(1, self.keys[0].peer_id),
            base_digest=self._state,
            passport=self.passports[number],
            contributes=number > 0,
            dialable=number < PEERS // 5,
            tokens=number and 65_536 * (30 + number),
            reduce_s=60.0,
            up_bps=20_000_000 if number else 1_000_000_000,
            down_bps=100_000_000 if number else 1_000_000_000,
            accepted=None,
            tokens_per_s=218.0 * number,
            is_auxiliary=number == 0,
            is_part_time=number >= ALWAYS_ON,
            held_out=3.1 if number else None,
        )
