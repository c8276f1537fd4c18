"""Work on store files that no process has open."""
