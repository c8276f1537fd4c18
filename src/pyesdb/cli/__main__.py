"""`python -m pyesdb.cli` is the command `pyesdb`."""

from pyesdb.cli.app import run_process

if __name__ == "__main__":
    run_process(prog_name="pyesdb")
