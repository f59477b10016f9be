"""A training loop with a DataLoader's worker, which is stopped after its first round.

    python stopped_loop.py INVITE STATE HOW

It sends the signals itself, because the tests' fork server does not pass SIGTERM on.
"""

import signal
import sys
from contextlib import suppress

import psutil
import torch
from torch import nn
from torch.utils.data import DataLoader

import swarm

LOOPBACK = "/ip4/127.0.0.1/tcp/0"


def make_model() -> nn.Module:
    return nn.Linear(4, 2)


def stop(how: str) -> None:
    if how == "raise":
        raise ZeroDivisionError
    if how == "all processes":  # as Slurm and systemd do
        for child in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                child.terminate()
    signal.raise_signal(signal.SIGTERM)


def train(run: swarm.Swarm, loader: DataLoader, how: str) -> None:
    model = make_model()
    optimizer = run.wrap(model, torch.optim.SGD(model.parameters()))
    first_round = optimizer.round
    is_stopped = False
    while not optimizer.is_finished:
        for batch in loader:
            model(batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if optimizer.is_finished:
                break
            if optimizer.round > first_round and not is_stopped:
                is_stopped = True
                stop(how)


def main(invite: str, state: str, how: str) -> None:
    if how == "own handler":
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    # The worker is forked after the node has started, and is still there when the script leaves the run.
    loader = DataLoader(torch.randn(1000, 4), batch_size=4, num_workers=1, persistent_workers=True)
    run = swarm.join(invite, state=state, listen=[LOOPBACK])
    if how == "raise":  # This script never leaves its run.
        train(run, loader, how)
    with run:
        train(run, loader, how)
    print("the script goes on")


if __name__ == "__main__":
    main(*sys.argv[1:])
