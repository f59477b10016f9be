"""A convolutional net with BatchNorm that friends train together. Lines (1) to (4) differ from training alone.

The founder types three lines, and the last one prints an invite:

    python examples/vision.py --save-model net.safetensors
    tapestry found stripes --name stripes --open --adopt net.safetensors
    tapestry bootstrap --charter stripes/charter.toml

Each friend types one. Ctrl+C ends the loop after its step, and the same line resumes it:

    python examples/vision.py INVITE

The founder ends the run, and every peer then holds the final model. Until then, anybody can download the newest one:

    tapestry export INVITE --out model
    tapestry run finish INVITE --identity stripes-founder.key

Members who were invited (`found --member`) let their peer start the loop, in its sandbox:

    tapestry join INVITATION --data images/ --trainer "python examples/vision.py"

The images are made up: noisy stripes, whose direction is the label.
"""

import argparse
import os
from pathlib import Path

import torch
from safetensors.torch import save_model
from torch import Tensor, nn

import swarm

SIDE, CLASSES, BATCH = 12, 4, 32


def make_model() -> nn.Module:
    return nn.Sequential(
        *(nn.Conv2d(1, 8, 3, bias=False), nn.BatchNorm2d(8), nn.ReLU()),
        *(nn.Conv2d(8, 16, 3, stride=2, bias=False), nn.BatchNorm2d(16), nn.ReLU()),
        *(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(16, CLASSES)),
    )


def draw(count: int) -> tuple[Tensor, Tensor]:
    """Images with pixels from 0 to 1, [B, 1, H, W], and their labels, [B]."""
    labels_B, steps = torch.randint(CLASSES, (count,)), torch.arange(SIDE)
    angle, phase = labels_B.view(-1, 1, 1, 1) * torch.pi / CLASSES, 2 * torch.pi * torch.rand(count, 1, 1, 1)
    stripes = torch.sin(angle.cos() * steps + angle.sin() * steps[:, None] + phase)
    return (0.5 + 0.2 * stripes + 0.1 * torch.randn_like(stripes)).clamp(0, 1), labels_B


@torch.no_grad()
def accuracy(model: nn.Module) -> float:
    """In evaluation mode, where BatchNorm uses its running statistics."""
    images, labels_B = draw(1000)
    return (model.eval()(images).argmax(1) == labels_B).float().mean().item()


def main() -> None:
    options, model = read_options(), make_model()
    if options.save_model:
        save_model(model, options.save_model)
        return

    torch.set_num_threads(1)  # enough for this net; always leave a core to the node
    with swarm.join(options.invite, state=options.state, policy=options.policy, listen=[options.listen]) as run:  # (1)
        optimizer = run.wrap(model, torch.optim.AdamW(model.parameters()))  # (2) loads weights and statistics
        while not optimizer.is_finished:  # (3)
            swarm.set_rate(optimizer)  # (4) optional: follows `tapestry run set` and `run finish`
            images, labels_B = draw(BATCH)
            loss, trained_for = nn.functional.cross_entropy(model(images), labels_B), optimizer.round
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if optimizer.round != trained_for:
                rate = optimizer.param_groups[0]["lr"]
                print(f"round {trained_for}: loss {loss.item():.4f} at rate {rate:g}", flush=True)

    save_model(model, options.out)
    print(f"Shared Base of round {optimizer.final_round} in {options.out}: accuracy {accuracy(model):.1%}")


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Train a small vision net together with others.")
    task = parser.add_mutually_exclusive_group()
    task.add_argument("invite", nargs="?", help="as `tapestry bootstrap` prints it")
    task.add_argument("--save-model", metavar="FILE", help="write the untrained model for `tapestry found --adopt`")
    parser.add_argument("--state", help="state folder; a second loop on one machine needs its own")
    parser.add_argument("--policy", help="policy file that labels the data; a run without --open needs one")
    parser.add_argument("--listen", default="/ip4/0.0.0.0/tcp/0", metavar="MULTIADDR", help="where to listen")
    scratch = Path(os.environ.get("TAPESTRY_SCRATCH", "."))  # where a sandboxed script can keep its results
    parser.add_argument("--out", default=str(scratch / "trained.safetensors"), help="where to write the Shared Base")
    return parser.parse_args()


if __name__ == "__main__":
    main()
