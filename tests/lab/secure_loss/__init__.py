"""The held-out loss under secure sums in one byte: `make lab NAME=secure_loss`."""
