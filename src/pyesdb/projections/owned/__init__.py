"""The rows that a projection has declared with `owns`: finding, deleting and comparing them."""
