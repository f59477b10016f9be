"""What it costs to average the factors of LoRA adapters instead of their products: `make lab NAME=factors`."""
