"""A peer's ends of its run's traffic: bulk transfers, the data mirror and outgoing gossip."""
