"""What the operator allows a run to do on this machine, and how a peer asks for it."""
