"""The start of a process, its recovery after a kill, and continuous backup."""
