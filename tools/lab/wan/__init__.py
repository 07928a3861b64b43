"""WAN emulation on one machine: `tools/wan`, a path probe and a TCP proxy."""
