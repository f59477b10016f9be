"""One small model on Shakespeare: alone, with DDP, torchft and hivemind, and with real Tapestry peers."""
