"""The consortium's reference run: three members tune one model on conversations that each keeps to itself."""
