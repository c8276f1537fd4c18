"""The state of each store and job. The feed fills it, and the turns consume it."""
