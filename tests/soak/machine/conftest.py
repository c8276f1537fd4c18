from tests.support.machine.fixtures import lab

__all__ = ["lab"]
