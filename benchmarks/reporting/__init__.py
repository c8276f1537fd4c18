"""The stored results, their goals, and the pages that are generated from them."""
