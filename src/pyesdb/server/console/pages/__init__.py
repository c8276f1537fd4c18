"""The pages and actions. Importing a module of this package adds its routes."""
