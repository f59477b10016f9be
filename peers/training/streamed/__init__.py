"""The streamed memory mode: weights, gradients and optimizer state stay in host memory, and layers visit the device.

parts        divides a model into embedding, layers, head and the rest, and checks that the layers can run one by one
passage      takes several micro-batches through the model layer by layer, and sends their gradients to the host
fetch_hooks  uploads the parts in turn when the model is called outside a passage, for example to score it
accumulator  computes the gradient of a batch, in as few passages as fit

`peers.training.copies` moves the tensors, as it does in the optimizer's step.

FSDP's CPU offload (torch 2.13) is not used, because it gathers each layer again for every micro-batch, adds gradients
on the CPU, and pins all weights or none. It also replaces the parameters, so a trainer could not fall back to it within
a round.
"""
