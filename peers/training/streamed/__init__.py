"""The streamed rung: weights, gradients and optimizer state lie in host memory, and layers pass through the device.

parts        a model as embedding, layers, head and the rest; stand-ins for its layers
trial        checks that a model's layers can run one after the other
passage      takes several micro-batches through the model, layer by layer, and their gradients to the host
plan         how many sequences a passage takes, and where their activations wait
accumulator  the gradient of a batch, in as few passages as fit
fetching     lets plain calls of the model work, for scoring

Tensors move by `peers.training.copies`, as they do in the optimizer's step.
"""
