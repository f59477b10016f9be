"""Names the files in a trainer's scratch folder that hold the inner optimizer's state.

The trainer writes them (`peers.training.state`), and the node deletes them when the run retrains.
"""

STATE_FILE = "inner-optimizer.safetensors"
SHARDS_FOLDER = "inner-optimizer"
"""The folder with the states of ranks that each had a part of the model."""
RECENT_STEPS_FILE = "recent-steps.safetensors"
"""The mean of the recent steps, which is removed together with the state."""
