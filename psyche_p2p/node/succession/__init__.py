"""Succession: making a run's successor, and finding the owner's later runs.

A successor is a run with a new id that goes on from the state of another, its predecessor.
"""
