"""Shortens assignments as the leader does, which sends each template to a session only once."""

from msgspec.msgpack import decode

from tiflow.master.sessions.templates import EncodedTaskSpec
from tiflow.spec.model import TaskSpec


def shorten(sent, message):
    task = EncodedTaskSpec.of(decode(message.spec, type=TaskSpec))
    message.ClearField("spec")
    sent.attach(message, task)
