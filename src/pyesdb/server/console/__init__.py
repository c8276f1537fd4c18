"""The console: web pages for people, on the port of `pyesdb serve`. See DESIGN.md."""
