"""While one thread imports a library, other threads find an incomplete module in `sys.modules`."""

import re
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest

import tiflow
from tiflow.client.cluster import start_streams
from tiflow.client.connecting import current
from tiflow.client.display import notebook
from tiflow.exec.worker.forking import libraries
from tiflow.exec.worker.surroundings import integrations
from tiflow.python import middleware, raised, runner, running


@pytest.mark.parametrize(
    ("modules", "is_in_use"),
    [
        ("asyncio", current._is_in_coroutine),
        ("asyncio", runner.running_loop),
        ("asyncio asyncio.exceptions", lambda: raised.as_failure(ValueError()).__cause__),
        ("gevent.monkey", start_streams._locks_block_all_greenlets),
        ("IPython", notebook.is_active),
        ("django.conf", running.has_django),
        ("django.conf django.db", libraries.before_forks),
        ("django.conf django.db sentry_sdk", integrations.install_for_libraries),
        ("django.conf sentry_sdk", middleware.reports_errors),
    ],
)
def test_a_library_that_is_being_imported_is_not_in_use(modules: str, is_in_use: Callable[[], object]):
    with pytest.MonkeyPatch.context() as patch:
        for name in modules.split():
            patch.setitem(sys.modules, name, ModuleType(name))

        assert not is_in_use()


def test_no_code_expects_a_library_in_sys_modules_to_be_complete():
    unguarded = re.compile(r'sys\.modules\["(?!__main__|tiflow)')
    files = Path(tiflow.__file__).parent.rglob("*.py")

    assert not [file for file in files if unguarded.search(file.read_text())], "use `startup.if_imported`"
