"""Creating, changing, removing and listing stores."""
