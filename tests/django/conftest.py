from tests.support.django_project import project
from tests.support.projections.fixtures import postgres

__all__ = ["postgres", "project"]
