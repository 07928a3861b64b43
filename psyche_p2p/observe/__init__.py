"""Observability: event log, dashboard, metrics, experiment trackers and a gossip listener."""
