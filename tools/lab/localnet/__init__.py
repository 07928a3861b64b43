"""Local test networks: launch, supervise, disrupt and evaluate peers on one machine."""
