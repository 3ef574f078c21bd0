"""Reads the signatures and annotations of the user's code in the same way with each version of Python.

Since Python 3.14, an annotation is evaluated when it is read, so it needs no quotes around a name that is imported
only under `TYPE_CHECKING`. By default, `inspect` raises NameError for such a name. These functions return a
`ForwardRef` instead.
"""

import inspect
import sys
from functools import partial

if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations

    signature_of = partial(inspect.signature, annotation_format=Format.FORWARDREF)
    annotations_of = partial(get_annotations, format=Format.FORWARDREF)
else:
    signature_of = inspect.signature
    annotations_of = inspect.get_annotations
