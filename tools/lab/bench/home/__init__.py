"""How a run of a few machines fares when they sleep, die, fill up and are flooded."""
