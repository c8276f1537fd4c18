"""Files that the releases have written. Every later version must open and continue them."""
