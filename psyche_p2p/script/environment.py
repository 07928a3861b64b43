"""The environment variables by which `psyche-peer launch` tells a script its place in a run."""

JOIN_VARIABLE = "PSYCHE_JOIN"
MACHINES_VARIABLE = "PSYCHE_MACHINES"
OPTIONS_VARIABLE = "PSYCHE_OPTIONS"
