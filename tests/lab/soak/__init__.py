"""Tests of `tools/soak`, with real peers and with failing stubs."""
