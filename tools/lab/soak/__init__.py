"""The soak test: a real local network under continuous fault injection."""
