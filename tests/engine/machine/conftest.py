from tests.support.machine.fixtures import lab, short_index_runs

__all__ = ["lab", "short_index_runs"]
