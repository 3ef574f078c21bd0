"""Reads the file `.env` of an app."""

from io import StringIO
from pathlib import Path

from tiflow.base.user_text import read_text
from tiflow.errors import InvalidArgument

ENV_FILE = ".env"


def read_env_file(directory: Path) -> dict[str, str]:
    """Return the variables of the `.env` in a directory, if there is such a file. Raises InvalidArgument.

    The variables of tiflow itself are left out, because they often name a production cluster and its token."""
    path = directory / ENV_FILE
    if not path.is_file():  # some people give this name to their virtual environment
        return {}
    from dotenv import dotenv_values

    try:
        values = dotenv_values(stream=StringIO(read_text(path)))
    except OSError as error:
        raise InvalidArgument(f"{path}: cannot be read ({error.strerror}); make it readable") from None
    variables = {}
    for name, value in values.items():
        if value is None or name.startswith("TIFLOW_"):
            continue
        if "=" in name:
            raise InvalidArgument(f"{path}: {name!r} cannot be an environment variable; correct it, or remove it")
        variables[name] = value
    return variables
