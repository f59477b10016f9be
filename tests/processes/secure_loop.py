"""A member's own loop that ends after a number of steps, saves its model, and prints the steps of its updates.

    python -m tests.processes.secure_loop ADDRESS LISTEN NAME STEPS

It finds the charter, the policy and the member's files in the current folder.
"""

import sys

import torch
from safetensors.torch import save_model

import swarm
from swarm import events


def main(address: str, listen: str, name: str, steps: str) -> None:
    torch.seed()  # forked processes would otherwise draw the same numbers
    model = torch.nn.Linear(8, 8)
    own_files = {"identity": f"{name}-peer.key", "passport": f"{name}.pass", "policy": "policy.toml", "state": name}
    with swarm.join(charter="charter.toml", bootstrap=address, listen=[listen], **own_files) as run:
        optimizer = run.wrap(model, [torch.optim.SGD([parameter], lr=0.01) for parameter in model.parameters()])
        for _ in range(int(steps)):
            model(torch.randn(4, 8)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    save_model(model, f"{name}.safetensors")
    steps_by_update = [event.steps for event in run.events() if isinstance(event, events.UpdateReady)]
    print(f"final round {optimizer.final_round}, steps {steps_by_update}")


if __name__ == "__main__":
    main(*sys.argv[1:])
