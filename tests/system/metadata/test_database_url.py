"""Options in the URL of the database are checked before the first connection."""

import pytest

from tiflow.errors import InvalidArgument
from tiflow.meta.tables import open_engine

URL = "mysql+pymysql://user@127.0.0.1:1/tiflow"


@pytest.mark.parametrize(("option", "error"), [("foo=1", "no option 'foo'"), ("charset=zz", "charset=zz is unknown")])
def test_a_wrong_option_is_named(option: str, error: str) -> None:
    with pytest.raises(InvalidArgument, match=error):
        open_engine(f"{URL}?{option}")


def test_options_of_the_driver_and_of_sqlalchemy_are_accepted() -> None:
    open_engine(f"{URL}?charset=utf8mb4&read_timeout=3&ssl_ca=ca.pem&ssl_check_hostname=false").dispose()
