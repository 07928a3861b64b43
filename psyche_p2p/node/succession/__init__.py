"""Succession: making a run's successor, and finding the one that the owner has made.

A successor is a run with a new id that goes on from the state of another, its predecessor.
"""
