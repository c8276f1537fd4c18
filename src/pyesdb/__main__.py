"""`python -m pyesdb` is the command `pyesdb`, also if the scripts are not on the PATH."""

from pyesdb.cli import run_process

if __name__ == "__main__":
    run_process(prog_name="pyesdb")
