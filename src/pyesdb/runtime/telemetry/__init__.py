"""Clock, logging and tracing. Only this package and the default uuid7 ids read the wall clock."""
