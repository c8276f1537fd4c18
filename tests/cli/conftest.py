from tests.support.cli.fixtures import shell

__all__ = ["shell"]
