"""Local Muon steps, sparse sign updates, and their bit-exact, Byzantine-robust aggregation."""
