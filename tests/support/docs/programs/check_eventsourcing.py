"""Checks the application of docs/coming-from/eventsourcing.md, imported as `shop`."""

from uuid import UUID

import pytest
from eventsourcing.application import Application
from eventsourcing.dcb.api import DCBAppendCondition, DCBEvent, DCBQuery, DCBQueryItem
from eventsourcing.dcb.application import DCBApplication
from eventsourcing.persistence import IntegrityError, ProgrammingError

from shop import TrainingSchool, env


class School(Application[UUID]):
    name = "training-school"


class Courses(DCBApplication):
    pass


with pytest.raises(ProgrammingError, match="belongs to the application 'TrainingSchool'"):
    School(env)

with TrainingSchool(env) as school, school.recorder.subscribe(gt=2) as subscription:
    notification = next(subscription)
    assert (notification.id, notification.originator_version) == (3, 1)

with Courses(env) as courses:
    joined = DCBEvent("Joined", b'{"student": 1}', ["student-1", "course-1"])
    empty = DCBAppendCondition(DCBQuery(items=[DCBQueryItem(types=["Joined"], tags=["course-1"])]))
    assert courses.recorder.append([joined], empty) == 1
    with pytest.raises(IntegrityError):
        courses.recorder.append([joined], empty)
