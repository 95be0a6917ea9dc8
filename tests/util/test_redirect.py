"""A redirected function stays the same object, with the same name, signature and pickle."""

import inspect
import pickle
import random
import time
import uuid
from datetime import date, datetime
from typing import Any

import cloudpickle
import pytest

from rayraft.formats.stored_names import hashed_name
from rayraft.machine.ambient.sources import redirect_sources


@pytest.fixture(autouse=True)
def redirected() -> None:
    redirect_sources()


@pytest.mark.parametrize("dumps", [pickle.dumps, cloudpickle.dumps])
def test_pickles_refer_to_the_standard_functions(dumps: Any) -> None:
    functions = [time.time, uuid.uuid1, datetime.now, date.today]
    assert pickle.loads(dumps(functions)) == functions
    assert b"rayraft" not in dumps([*functions, random.random, random.seed])


def test_stored_hashes_stay_valid() -> None:
    names = [*map(hashed_name, (time.time, uuid.uuid1, datetime.now, datetime.today, random.random))]
    assert names == ["time.time", "uuid.uuid1", "None.datetime.now", "None.datetime.today", "None.Random.random"]


def test_functions_take_the_same_arguments() -> None:
    class Moment(datetime):
        clock = time.time

    moment = Moment.now(tz=None)
    assert (type(moment), type(moment.clock())) == (Moment, float)
    assert [*inspect.signature(uuid.uuid1).parameters] == ["node", "clock_seq"]
    assert uuid.uuid1(node=5).node == 5
    assert random.Random(7).random() == 0.32383276483316237
    with pytest.raises(TypeError, match="tzinfo"):
        datetime.now("UTC")  # type: ignore[arg-type]
