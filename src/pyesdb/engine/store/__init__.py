"""One store at run time: writes, reads, checks, consumers. See DESIGN.md."""
