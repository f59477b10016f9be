"""The streamed mode: weights, gradients and optimizer state lie in host memory, and layers pass through the device.

parts        a model as embedding, layers, head and the rest, and a trial whether the layers can run one by one
passage      takes several micro-batches through the model, layer by layer, and their gradients to the host
accumulator  the gradient of a batch, in as few passages as fit

Tensors move by `peers.training.copies`, as they do in the optimizer's step.

FSDP's CPU offload (torch 2.13) gathers each layer again for every micro-batch, adds gradients on the CPU, and pins all
weights or none. It also replaces the parameters, so a trainer could not step down to it within a round.
"""
