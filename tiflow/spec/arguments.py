"""The encoding of a call's arguments. Masters read the envelope, and only clients and workers read the items."""

from msgspec import msgpack

from tiflow.spec.model import Attachment, InputJob
from tiflow.spec.record import Record

ARGUMENT_CLASSES_MAX = 16


class Arguments(Record, frozen=True):
    """The arguments of a call, or of all items of a map."""

    #: msgpack arrays of ITEMS_PER_BLOCK items (the last may be shorter). Without items, tasks receive their index.
    items: tuple[bytes, ...] = ()
    attachments: tuple[Attachment, ...] = ()  #: the large values in the items; their ranges count from the first item
    #: The next two fields are set in a call of a deployed function, so that a later version can refuse the call.
    positional: int = 0
    keywords: tuple[str, ...] = ()
    #: for a map, the names of the function's first positional parameters, for the previews of its items
    parameters: tuple[str, ...] = ()
    #: For submitted calls, the pickles that replace `Python.functions`. A closure may differ in each call.
    functions: tuple[bytes, ...] = ()
    keys_by_item: bool = False  #: see `TaskSpec.keys_by_item`; only the masters set it
    input_jobs: tuple[InputJob, ...] = ()  #: in the order of the call's inputs
    #: In a call of a deployed function, the first classes in its pickles, so that a deploy can warn of a change. Each
    #: has its module:QualName and a checksum of its fields (`tiflow.python.pickling.app_classes`).
    classes: tuple[tuple[str, int], ...] = ()


encode_arguments = msgpack.Encoder().encode
decode_arguments = msgpack.Decoder(Arguments).decode  #: raises ValueError
