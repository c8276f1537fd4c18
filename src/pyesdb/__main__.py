"""`python -m pyesdb` is the command `pyesdb`, also if the scripts are not on the PATH."""

from pyesdb.cli import main

if __name__ == "__main__":
    main(prog_name="pyesdb")
