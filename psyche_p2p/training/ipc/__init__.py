"""The messages and pipe between the node and its trainer process. Imports no torch."""
