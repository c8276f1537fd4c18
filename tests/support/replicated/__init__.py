"""The replicated path of a store, over a simulated log."""
