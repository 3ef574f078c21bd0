"""Decides whether a new version may run in its own interpreter, which the executors of 0.3 cannot start."""

from collections.abc import Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from tiflow.client.apps.settings import AppSettings
from tiflow.client.cluster.services import AnyClient
from tiflow.errors import InvalidArgument
from tiflow.rpc.api.executors import ListExecutors
from tiflow.rpc.api.overview import GetOverview
from tiflow.spec.deployed.apps import AppVersion
from tiflow.spec.deployed.description import Description
from tiflow.spec.deployed.interpreters import PYTHON_VARIABLE, STARTS_INTERPRETERS, read_at_start
from tiflow.spec.model import INTERPRETERS_LABEL, TaskSpec
from tiflow.spec.options import parsed
from tiflow.spec.selectors import can_match, matches

_NOT_YET = (
    "the app cannot start its own Python yet, so `requires-python` and variables such as LD_LIBRARY_PATH do not "
    "choose how it runs; upgrade the executors, run `tiflow cluster finalize-upgrade`, and deploy again"
)


class InterpreterChoice:
    """Asks a cluster how it can run an app, and records the answer in the app's version. Raises TiflowError."""

    def __init__(self, client: AnyClient, app: AppSettings) -> None:
        masters = client.services.masters
        given = parsed(app.options, "selectors") if "selectors" in app.options else ()
        selectors = tuple(filter(can_match, given))
        alive = [one.labels for one in masters.call(ListExecutors()) if one.state == "alive"]
        are_new = {INTERPRETERS_LABEL in labels for labels in alive if matches(selectors, labels)}
        is_final = (masters.call(GetOverview()).format or 0) >= 4
        self._app = app
        self._is_possible = is_final and are_new != {False}
        self._has_old_executors = False in are_new
        self._has_start_variables = bool(read_at_start(app.options.get("env", {}))) and not app.options.get("image")
        self._is_wanted = self._has_start_variables or "packages" in app.options

    @property
    def warnings(self) -> tuple[str, ...]:
        return (_NOT_YET,) if self._is_wanted and not self._is_possible else ()

    @contextmanager
    def explaining_errors(self) -> Iterator[None]:
        """Add the warnings to the error of a check, because the unfinished upgrade may be its cause."""
        try:
            yield
        except InvalidArgument as error:
            for warning in self.warnings:
                error.add_note(warning)
            raise

    def record(self, code: TaskSpec) -> TaskSpec:
        """Add the choice to the settings that all functions of the version share."""
        if not self._is_possible:
            return code
        required = "" if code.packages is None else self._app.requires_python
        code = replace(code, env=code.env | {PYTHON_VARIABLE: required})
        if not self._is_wanted:
            return code
        return replace(code, selectors=(*code.selectors, STARTS_INTERPRETERS))

    def after_check(self, version: AppVersion, found: Description) -> AppVersion:
        """Let the remaining executors of 0.3 share the work of a version that has turned out to need nothing new."""
        if not self._has_old_executors or found.has_other_python or self._has_start_variables:
            return version
        selectors = tuple(one for one in version.code.selectors if one != STARTS_INTERPRETERS)
        return replace(version, code=replace(version.code, selectors=selectors))
