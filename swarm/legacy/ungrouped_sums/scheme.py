"""The summing scheme of secure sums without groups, and their recomputation by voters."""

from collections.abc import Sequence

from swarm.chain.roster import Roster
from swarm.errors import ProtocolError
from swarm.legacy.ungrouped_sums.codes import WeightedCodes
from swarm.legacy.ungrouped_sums.driver import UngroupedDriver, form_regional_groups, sums_stay_masked
from swarm.legacy.ungrouped_sums.sums import UngroupedSums
from swarm.net import wire
from swarm.reduce.exact_mean import SignedInput
from swarm.reduce.kept_inputs import MeanInputs
from swarm.reduce.secure.protocol import MaskingProtocol
from swarm.reduce.secure.recomputation import MaskedRecomputation, add_masked
from swarm.round.schemes.secure import SecureSums
from swarm.round.schemes.summing_peer import SummingPeer
from swarm.vector.codec_base import Encoded


class _UngroupedRecomputation(MaskedRecomputation):
    _codes_type = WeightedCodes

    def _is_masked(self, signed_input: SignedInput) -> bool:
        return sums_stay_masked(self._run) or super()._is_masked(signed_input)

    def _encode_mean(self, statement: wire.MeanMade, inputs: list[SignedInput], mean_inputs: MeanInputs) -> Encoded:
        if statement.is_sum and sums_stay_masked(self._run):
            return add_masked(self._run, inputs, self._run.grid.length(statement.chunk)).tobytes()
        return super()._encode_mean(statement, inputs, mean_inputs)

    def _group_of(self, indices: frozenset[int]) -> frozenset[int]:
        return indices


class SecureSumsWithoutGroups(SecureSums):
    """Secure sums in which every chunk has the parts of all contributors."""

    protocol = MaskingProtocol(form_regional_groups, UngroupedDriver, UngroupedSums, _UngroupedRecomputation)

    def check_counted(self, peer: SummingPeer, roster: Roster, contributors: Sequence[bytes]) -> None:
        plan = self.make_plan(roster, peer.replica.voter_set)
        expected = form_regional_groups(self.run, roster, plan, self._require_ranges(peer)).contributors
        if set(contributors) != {roster.bitmap(expected)}:
            raise ProtocolError("chunks that are not the sums of all contributors to a secure sum")
