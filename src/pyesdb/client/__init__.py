"""The backend that connects the public classes to a server: `pyesdb.open("pyesdb://host")`."""
