"""Each memory mode's fall in held-out loss beside float32's: `make lab NAME=rungs`."""
