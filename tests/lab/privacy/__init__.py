"""The loss of a tuned adapter at several epsilons: `python -m tests.lab.privacy`."""
