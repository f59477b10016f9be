"""The streamed rung: weights, gradients and optimizer state lie in host memory, and layers pass through the device.

parts        a model as embedding, layers, head and the rest, and a trial whether the layers can run one by one
passage      takes several micro-batches through the model, layer by layer, and their gradients to the host
accumulator  the gradient of a batch, in as few passages as fit

Tensors move by `peers.training.copies`, as they do in the optimizer's step.
"""
