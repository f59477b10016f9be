"""Declares the options of `tapestry start`.

`preparation.py` creates the run, and `hosting.py` serves and trains it. Both are imported only when the command runs,
so that `--help` stays quick.
"""

import inspect
from functools import partial
from pathlib import Path
from typing import Annotated, Any, cast

import typer

from peers.cli import arguments
from peers.cli.long_work import FinalModel, interrupt_on_signals
from peers.founding import expected_swarm
from peers.founding.options import ChatTemplateOption, option
from peers.machine.trainer_options import TrainerOptions
from peers.running.options import ANNOUNCE_HELP, FORWARD_HELP, PeerOptions
from swarm.charter.rules import MAX_RUN_TOKENS
from swarm.errors import StateError, UsageError
from swarm.node.lifecycle.paths import BOOTSTRAP_ADDRESS

# Each of these declares an option in one panel of `--help`.
_plan = partial(option, "Plan")
_network = partial(option, "Network")

_PEER_OPTIONS = (
    *("name", "hours", "memory_gb", "state", "jurisdiction", "sandbox", "machine"),
    *("anyway", "data_disk", "metrics", "hook", "verbose", "as_json"),
    *inspect.signature(TrainerOptions).parameters,
)
"""The options of `tapestry join` that apply to the host's peer, which trains on the run's text like a volunteer.

Limits on traffic are left out, because they would not hold for the server.
"""


def start(
    final_model: FinalModel,
    text: Annotated[Path, typer.Argument(metavar="TEXT", description="A folder of text that anybody may have.")],
    adopt: Annotated[
        Path | None,
        typer.Option(
            metavar="MODEL", description="A Hugging Face id or a model folder; one that suits this machine if left out."
        ),
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option(metavar="FILE", description="A transformers config, to train a new model from scratch."),
    ] = None,
    licence: Annotated[
        str | None,
        typer.Option("--licence", "--license", metavar="ID", description="The text's licence, such as CC0-1.0."),
    ] = None,
    out: Annotated[
        Path, typer.Option(metavar="DIR", description="The run's folder, which also gets the model.")
    ] = Path("run"),
    yes: Annotated[bool, typer.Option("--yes", description="Publish the text without asking.")] = False,
    policy: Annotated[
        Path | None, option("Data", "FILE", "Policy file that labels the text, instead of the folder's.")
    ] = None,
    chat_template: ChatTemplateOption = None,
    tokens: Annotated[
        str | None, _plan("N", "Tokens of all peers together, such as 20M; a few epochs of the text if left out.")
    ] = None,
    peers: Annotated[
        int, _plan("N", "Machines that will train at once, this one included.", ge=1, le=expected_swarm.MAX_PEERS)
    ] = 2,
    tflops: Annotated[
        float | None,
        _plan(
            "X",
            "Their mean TFLOP/s; this machine's is measured if left out.",
            ge=expected_swarm.MIN_TFLOPS,
            le=expected_swarm.MAX_TFLOPS,
        ),
    ] = None,
    listen: Annotated[str, _network("MULTIADDR", "Where the server listens.")] = BOOTSTRAP_ADDRESS,
    announce: Annotated[list[str] | None, _network("HOST[:PORT]", ANNOUNCE_HELP)] = None,
    forward_port: Annotated[bool, _network(None, FORWARD_HELP, "--forward-port")] = False,
    **peer_options: Any,
) -> None:
    """Train a model on your text, together with everybody who types the line that this prints.

    It publishes the text, founds a public run, serves it and trains. At the planned end it writes the model.

    Ctrl+C stops it, and the same command resumes. `tapestry found` has more choices, and runs for private text.
    """
    from peers.cli.start import hosting, preparation

    if chat_template and config:
        raise UsageError("--chat-template is for an adopted model: leave it or --config out")
    peer = PeerOptions(**peer_options, yes=True)
    hosting.check_peer_options(peer)
    request = preparation.RunRequest(
        text=text,
        adopt=adopt,
        config_json=arguments.read_model_config(config, adopt),
        tokens=None if tokens is None else arguments.parse_count(tokens, "--tokens", MAX_RUN_TOKENS),
        licence=licence,
        policy=policy,
        chat_template=chat_template,
        peers=peers,
        tflops=tflops,
        device=peer.device,
    )
    address = hosting.ServerAddress(listen=listen, announce=announce or [], forward_port=forward_port)
    try:
        with interrupt_on_signals():
            if preparation.is_prepared(out):
                preparation.check_same_request(out, request)
                preparation.check_text_is_still_open(out, request)
                address.check_free()
            else:
                address.check_free()
                preparation.prepare_run(out, request, port=address.port, is_confirmed=yes)
            hosting.host_run(out, address, peer, final_model)
    except KeyboardInterrupt, typer.Abort:  # A question turns the first into the second.
        raise StateError("interrupted, and nothing is lost: the same command continues") from None


# Typer reads a command's options from its signature.
*_own_parameters, _ = inspect.signature(start).parameters.values()
_peer_parameters = inspect.signature(PeerOptions).parameters
cast(Any, start).__signature__ = inspect.Signature(
    [*_own_parameters, *(_peer_parameters[name] for name in _PEER_OPTIONS)]
)
