"""A sample recipe for `tapestry build run`, whose one stage continues pretraining (`cpt`) on the private notes."""

from tests.unit.peers.tools.build.inputs import PRIVATE_NOTES

ONE_STAGE_RECIPE = f"""version = 1
[[stage]]
stage = "cpt"
data = ["{PRIVATE_NOTES}"]
steps = 6
batch_size = 2
sequence_length = 64
learning_rate = 0.01
"""
