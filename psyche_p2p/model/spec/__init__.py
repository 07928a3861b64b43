"""Descriptions of a model that need no torch: schema, tiers, parameter roots, initial weights."""
