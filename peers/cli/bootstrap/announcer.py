"""Prints the invite of a bootstrap node, and what the node serves, as soon as peers can dial it.

An *invite* is one string with the run's id and the addresses of its servers, which others pass to `tapestry join`.
"""

from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from bootstrap.listening import ListeningReport
from peers.cli.bootstrap.log import print_line
from peers.cli.bootstrap.role import explain_unreachable
from peers.cli.invite import encode_invite
from peers.cli.output import is_interactive, print_result
from swarm import events
from swarm.errors import StateError
from swarm.node.discovery.server_book import has_moved, read_saved_invite
from swarm.node.lifecycle import paths
from swarm.storage.disk import replace_file
from swarm.text.escaping import printable, shell_word

_AFTER_A_MOVE = (
    "this node dials the peers that it knew. They pass the new invite on to the others, and show it to their "
    "operators. If a peer has not come back within a few minutes, its operator stops it and types its usual "
    "`tapestry join` line with the new invite, which continues in the same state folder. Old invites and unused "
    "invitations no longer work for newcomers"
)
_NO_INITIAL_WEIGHTS = "the file of initial weights is not beside the charter, so only peers can give them to newcomers"


@dataclass(kw_only=True)
class InviteAnnouncer:
    """Prints the invite and what the node serves once peers can dial it, and a new invite when the servers change."""

    run_name: str
    state: Path
    """The node's state folder."""
    listen: str
    corpora: list[Path]
    has_frozen: bool
    """Whether the node serves the frozen weights of a LoRA run."""
    has_own_model: bool
    """Whether peers bring their own training loop, and so join with `swarm.join`."""
    is_peer: bool
    """Whether the node is an auxiliary peer, and not a plain node that only lets peers in."""
    is_second_server: bool
    """Whether the node has joined a run that another server began."""
    was_draft: bool
    """Whether this command has first collected the members' signatures for the charter."""
    stays: bool
    """Whether an auxiliary peer keeps running after the run's finish."""
    is_verbose: bool
    as_json: bool
    sink: events.Sink
    _has_announced: bool = field(default=False, init=False)

    def announce(self, listening: ListeningReport) -> None:
        """Save and print the invite. `listening` has the addresses at which the node can be dialled."""
        offered = listening.offered
        invite = encode_invite(listening.run_id, offered)
        previous = read_saved_invite(self.state)
        with suppress(StateError):  # The run must start on a full disk too.
            replace_file(self.state / paths.INVITE_NAME, [invite.encode()])

        if self._has_announced:  # Later invites go to stderr, because `--json` prints only one document.
            print_line(
                f"the run's servers have changed. This invite names those that are online:\ntapestry join {invite}"
            )
            return
        self._has_announced = True

        if previous and previous.run_id == listening.run_id and has_moved(previous.addresses, offered.addresses):
            self.sink(events.ServerMoved(invite=invite))
            print_line(_AFTER_A_MOVE)
        if offered.limits:
            print_line(explain_unreachable(offered, self.listen))
        if not (listening.serves_state_0 or self.is_peer or self.is_verbose):
            print_line(_NO_INITIAL_WEIGHTS)
        summary = self._describe_services(listening) if self.is_verbose else self._describe_role(listening)
        if self.was_draft:  # The invitations were this command's result.
            print_line(f"{summary}. Ctrl+C to stop.\nthe run's invite: {invite}")
            return
        self._print_result(listening, invite, summary)

    def _print_result(self, listening: ListeningReport, invite: str, summary: str) -> None:
        address = listening.offered.addresses[0]
        # Scripts take the address from the first line, the run's id from the second, and the further commands.
        is_brief = is_interactive() and not self.is_verbose
        run = printable(self.run_name) if is_brief else listening.run_id
        lines = [address, f"run {run}: {summary}. Ctrl+C to stop."]
        if self.is_peer and self.stays:
            lines.append("after the run's finish, it stays to give out the model")
        elif self.is_peer:
            lines.append("it exits at the run's finish; with --stay, it then gives the model to peers that were off")
        if not is_brief:
            lines += self._further_commands(invite)
        lines.append("others take part with this line:")
        lines.append(f'swarm.join("{invite}")' if self.has_own_model else f"tapestry join {invite}")
        document = {
            "join": address,
            "run_id": listening.run_id,
            "invite": invite,
            "corpora": list(map(str, self.corpora)),
            "serves_state_0": listening.serves_state_0,
            "auxiliary": self.is_peer,
            "witness": listening.is_witness,
        }
        print_result(document, "\n".join(lines), as_json=self.as_json)

    def _further_commands(self, invite: str) -> list[str]:
        page_source = self.state if self.is_peer else invite  # A plain node may have no records.
        lines = [f"the run's public page: tapestry page {shell_word(page_source)} --serve 8471"]
        if self.is_peer:
            lines.append(f"a second server joins with: tapestry bootstrap --stay --join {invite}")
        return lines

    def _describe_role(self, listening: ListeningReport) -> str:
        if self.is_peer:
            return "this server lets peers in and keeps the model"
        if listening.is_witness:
            return "this server lets peers in and votes as a witness"
        return "this server lets peers in"

    def _describe_services(self, listening: ListeningReport) -> str:
        if listening.serves_state_0:
            services = ["serves the charter and the initial weights"]
        elif self.is_second_server:
            services = ["serves the charter"]
        else:
            services = ["serves the charter; the file of initial weights is not beside it"]

        services += [f"gives the shards of {folder.name}" for folder in self.corpora]
        if self.has_frozen:
            services.append("gives the frozen weights")
        if self.is_peer:
            services.append("keeps the model as an auxiliary peer")
        if listening.is_witness:
            services.append("votes as a witness")
        return ", ".join(services)
