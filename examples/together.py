"""Train one model on several machines. Without an argument this hosts a run, and prints the line that joins it:

    python examples/together.py
    python examples/together.py INVITE

All end with the same model. Ctrl+C stops a loop after its step, and the same line resumes it.
"""

import sys

import torch
from safetensors.torch import save_model
from vision import BATCH, accuracy, draw, make_model  # a small image classifier, and made-up images

import swarm

ROUNDS = 20

torch.set_num_threads(1)  # enough for this net; always leave a core to the node
model = make_model()
invite = sys.argv[1] if len(sys.argv) > 1 else None

with swarm.join(invite, max_rounds=ROUNDS) if invite else swarm.start(model, max_rounds=ROUNDS) as run:
    print(f"others join with: python {sys.argv[0]} {run.invite}", flush=True)
    optimizer = run.wrap(model, torch.optim.AdamW(model.parameters()))
    while not optimizer.is_finished:
        swarm.set_rate(optimizer)  # optional: follows `tapestry run set` and `tapestry run finish`
        trained_for = optimizer.round
        images, labels = draw(BATCH)
        loss = torch.nn.functional.cross_entropy(model(images), labels)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if optimizer.round != trained_for:
            print(
                f"round {trained_for}: loss {loss.item():.4f} at rate {optimizer.param_groups[0]['lr']:g}", flush=True
            )

out = "guest.safetensors" if invite else "host.safetensors"
save_model(model, out)
print(f"Shared Base of round {optimizer.final_round} in {out}: accuracy {accuracy(model):.1%}")
