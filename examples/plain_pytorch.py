"""A plain PyTorch loop that trains together with others. Three lines differ from training alone, marked (1) to (3).

The data are made up: every participant draws its own points of one hidden linear map, seeded by --seed. A small network
learns the map. Found a run for this model once, then start the loop on as many machines as you like:

    python examples/plain_pytorch.py --save-model model.safetensors
    tapestry found regression --name regression --open --adopt model.safetensors
    tapestry bootstrap --charter regression/charter.toml
    python examples/plain_pytorch.py --bootstrap INVITE --state state-1

Ctrl+C ends the loop after the step in progress. The same command resumes from there. The node keeps the Shared Base;
this script keeps its optimizer's state and its place in the data.
"""

import argparse
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn

import swarm

INPUTS, HIDDEN, OUTPUTS, BATCH = 8, 32, 2, 64


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(INPUTS, HIDDEN), nn.Tanh(), nn.Linear(HIDDEN, OUTPUTS))


def main() -> None:
    options = read_options()
    model = make_model()
    if options.save_model:
        save_file(dict(model.named_parameters()), options.save_model)
        return

    hidden_map = torch.randn(INPUTS, OUTPUTS, generator=torch.Generator().manual_seed(1))
    points = torch.Generator().manual_seed(options.seed)
    with swarm.join(  # (1) new: starts the node process; it fetches and verifies the charter and the Shared Base
        charter=options.charter,
        bootstrap=options.bootstrap,
        policy=options.policy,
        identity=options.identity,
        passport=options.passport,
        state=options.state,
        listen=options.listen,
        max_rounds=options.rounds,
    ) as run:
        optimizer = run.wrap(model, torch.optim.AdamW(model.parameters(), lr=1e-2))  # (2) new: run.wrap(model, ...)
        kept = Path(options.state) / "loop.pt"  # no weights: run.wrap has loaded the Shared Base
        if kept.exists():
            go_on(kept, optimizer, points)
            print(f"resuming with round {optimizer.round}", flush=True)

        while not optimizer.is_finished:  # (3) new: ends after --rounds or with Ctrl+C; a `for` loop works as well
            inputs_BI = torch.randn(BATCH, INPUTS, generator=points)
            loss = nn.functional.mse_loss(model(inputs_BI), inputs_BI @ hidden_map)
            trained_for = optimizer.round
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if optimizer.round != trained_for or optimizer.is_finished:
                print(f"round {trained_for}: loss {loss.item():.4f}", flush=True)
                keep(kept, {"optimizer": optimizer.state_dict(), "points": points.get_state()})

    save_file(dict(model.named_parameters()), options.out)
    print(f"Shared Base of round {optimizer.final_round} in {options.out}; a higher --rounds continues from it")


def keep(path: Path, state: dict) -> None:
    """Replaces the kept state, so that the file is whole at any instant."""
    torch.save(state, path.with_suffix(".new"))
    path.with_suffix(".new").replace(path)


def go_on(kept: Path, optimizer: torch.optim.Optimizer, points: torch.Generator) -> None:
    """Restores the state that an earlier start of this script has kept."""
    before = torch.load(kept, weights_only=True)
    optimizer.load_state_dict(before["optimizer"])
    points.set_state(before["points"])


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Train a small network together with others.")
    parser.add_argument("--save-model", metavar="FILE", help="write the untrained model for `tapestry found --adopt`")
    parser.add_argument("--charter", help="charter file; fetched from --bootstrap if left out")
    parser.add_argument("--bootstrap", action="append", default=[], metavar="INVITE", help="or a multiaddr")
    parser.add_argument("--policy", help="policy file that labels the data; open data if left out")
    parser.add_argument("--identity", help="key file; made in --state if left out")
    parser.add_argument("--passport", help="passport file; a members' run needs one")
    parser.add_argument("--state", default="state", help="state folder, one per participant")
    parser.add_argument("--listen", action="append", metavar="MULTIADDR", help="where to listen; any free port")
    parser.add_argument("--rounds", type=int, default=20, help="stop when the Shared Base has reached this round")
    parser.add_argument("--seed", type=int, default=0, help="seed of this participant's data")
    parser.add_argument("--out", default="model.safetensors", help="where to write the Shared Base")
    options = parser.parse_args()
    options.listen = options.listen or ["/ip4/0.0.0.0/tcp/0"]
    return options


if __name__ == "__main__":
    main()
