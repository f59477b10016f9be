"""A Lightning autoencoder that trains together with others. Lines (1) to (5) differ from training alone.

Found a run for this model once, then start the script on as many machines as you like:

    python examples/lightning_loop.py --save-model autoencoder.safetensors
    tapestry found waves --name waves --open --adopt autoencoder.safetensors
    tapestry bootstrap --charter waves/charter.toml
    python examples/lightning_loop.py INVITE

Ctrl+C stops the script after its step, and the same command resumes. The data are generated sine waves. The script sets
no seed, so every peer draws other waves at every start. See docs/guides/frameworks.md for more.

Shapes: B waves of L points.
"""

import argparse
import os
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from safetensors.torch import save_model
from torch import Tensor, nn
from torch.utils.data import DataLoader

import swarm

WAVE_LENGTH = 32
HIDDEN_SIZE = 64
CODE_SIZE = 4
BATCH_SIZE = 32


class Autoencoder(lightning.LightningModule):
    """Compresses a wave into a few numbers and restores it. It needs `run` only for training."""

    def __init__(self, run: swarm.Swarm | None = None) -> None:
        super().__init__()
        self.run = run
        self.encoder = nn.Sequential(nn.Linear(WAVE_LENGTH, HIDDEN_SIZE), nn.GELU(), nn.Linear(HIDDEN_SIZE, CODE_SIZE))
        self.decoder = nn.Sequential(nn.Linear(CODE_SIZE, HIDDEN_SIZE), nn.GELU(), nn.Linear(HIDDEN_SIZE, WAVE_LENGTH))

    def loss(self, waves_BL: Tensor) -> Tensor:
        return nn.functional.mse_loss(self.decoder(self.encoder(waves_BL)), waves_BL)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        # Lightning has restored a checkpoint's weights and moved the model to its device by now, so the Shared Base
        # replaces the old weights. The optimizer's state is restored afterwards.
        self.rounds = self.run.wrap(self, torch.optim.AdamW(self.parameters()))  # (2)
        return self.rounds

    def on_train_start(self) -> None:
        print(f"starting at step {self.global_step}, in round {self.run.round}", flush=True)
        self.trainer.should_stop = self.rounds.is_finished  # the run may have ended while this peer was away

    def training_step(self, waves_BL: Tensor) -> Tensor:
        swarm.set_rate(self.rounds)  # (3) follows the run's schedule and steering, in place of a scheduler
        loss = self.loss(waves_BL)
        self.rounds.report(tokens=len(waves_BL), loss=loss.detach())  # (4) updates are weighted by these counts
        self.log("loss", loss, on_step=False, on_epoch=True)
        return loss

    def on_train_batch_end(self, outputs: object, batch: Tensor, batch_idx: int) -> None:
        if self.rounds.is_finished:  # (5) the run has ended, or you have pressed Ctrl+C
            self.trainer.should_stop = True

    def on_train_epoch_end(self) -> None:
        print(f"round {self.run.round}: loss {self.trainer.callback_metrics['loss']:.4f}", flush=True)


def draw_waves(count: int) -> Tensor:
    """Return sine waves with one or two periods and random phases, [B, L]."""
    angles_L = torch.linspace(0, 2 * torch.pi, WAVE_LENGTH)
    periods_B1 = torch.randint(1, 3, (count, 1))
    phases_B1 = 2 * torch.pi * torch.rand(count, 1)
    return torch.sin(periods_B1 * angles_L + phases_B1)


def main() -> None:
    options = read_options()
    if options.save_model:
        save_model(Autoencoder(), options.save_model)
        return

    torch.set_num_threads(1)  # enough for this model; always leave a core to the node
    loader = DataLoader(draw_waves(500 * BATCH_SIZE), batch_size=BATCH_SIZE, shuffle=True)
    with swarm.join(options.invite, state=options.state, policy=options.policy, listen=[options.listen]) as run:  # (1)
        folder = Path(os.environ.get("TAPESTRY_SCRATCH", run.state))  # a sandboxed script can write only to the first
        checkpoint = folder / "lightning" / "last.ckpt"
        trainer = lightning.Trainer(
            devices=1,
            max_epochs=options.epochs,
            callbacks=[ModelCheckpoint(checkpoint.parent, checkpoint.stem, enable_version_counter=False)],
            logger=False,
            enable_progress_bar=False,
        )
        model = Autoencoder(run)
        trainer.fit(model, loader, ckpt_path=checkpoint if checkpoint.exists() else None)

    # Save only here: leaving the block hands over the last steps and loads the Shared Base.
    out = options.out or folder / "trained.safetensors"
    save_model(model, str(out))
    print(f"Shared Base of round {model.rounds.final_round} in {out}: loss {model.loss(draw_waves(1000)):.4f}")


def read_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Train a small autoencoder with Lightning, together with others.")
    task = parser.add_mutually_exclusive_group()
    task.add_argument("invite", nargs="?", help="as `tapestry bootstrap` prints it")
    task.add_argument("--save-model", metavar="FILE", help="write the untrained model for `tapestry found --adopt`")
    parser.add_argument("--state", help="state folder; a second script on one machine needs its own")
    parser.add_argument("--policy", help="policy file that labels the data; a run without --open needs one")
    parser.add_argument("--listen", default="/ip4/0.0.0.0/tcp/0", metavar="MULTIADDR", help="where to listen")
    parser.add_argument("--epochs", type=int, default=-1, help="leave after this epoch; by default, stay to the end")
    parser.add_argument("--out", help="where to write the Shared Base; by default in the state folder")
    return parser.parse_args()


if __name__ == "__main__":
    main()
