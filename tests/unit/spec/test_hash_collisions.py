"""Masters and agents do not build a large dict whose keys a client or a task could have chosen to collide."""

import pytest
from msgspec import Raw, msgpack

from tiflow.errors import InvalidArgument
from tiflow.python import calls, previews
from tiflow.python.encoding import ARGUMENTS, result_for_command
from tiflow.rpc.api import codec
from tiflow.rpc.api.arguments import JsonArguments
from tiflow.rpc.api.starts import StartCall
from tiflow.spec.data.items import check_texts, items_encode
from tiflow.spec.failures import CannotRun
from tiflow.spec.field_errors import InvalidField
from tiflow.web.handlers.results import as_json

TUPLES = {(number, number): 0 for number in range(500)}
NUMBERS = dict.fromkeys(range(500))
REMEDY = "convert its keys to strings"


def test_a_request_is_refused():
    request = StartCall("app/f", JsonArguments(b"[[],{}]"), "id", "token", 0, {"labels": TUPLES})

    with pytest.raises(InvalidArgument, match=REMEDY):
        codec.decode_request(StartCall, msgpack.encode(request))


def test_previews_show_only_the_size():
    data = msgpack.encode(TUPLES)
    item = msgpack.encode(msgpack.Ext(ARGUMENTS, msgpack.encode([[TUPLES], {}])))

    assert previews.result_text(data).endswith("B>")
    assert previews.item_text((), Raw(data)).endswith("B>")
    assert previews.item_text((), Raw(item)).endswith("B>")


def test_a_value_is_not_converted_to_json():
    assert as_json(msgpack.encode(NUMBERS))[0] == "invalid"


def test_the_item_of_a_command_is_refused():
    with pytest.raises(InvalidField, match=REMEDY):
        check_texts(items_encode([NUMBERS]), "items")
    with pytest.raises(CannotRun, match=REMEDY):
        result_for_command("job", msgpack.encode(NUMBERS))


def test_a_python_value_can_have_any_keys():
    data = calls.encode(TUPLES)

    assert calls.decode(data) == TUPLES
    assert previews.result_text(data).startswith("{(0, 0): 0")
