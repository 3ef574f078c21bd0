"""Management of the destinations of alerts: `client.alerts`."""

from tiflow.base.arguments import check_type
from tiflow.errors import InvalidArgument, NotFound
from tiflow.rpc.api.alerts import AddDestination, ListDestinations, RemoveDestination, TestDestination
from tiflow.rpc.to_masters import MasterChannel
from tiflow.spec.secrets import scheme_of
from tiflow.views.overview import DestinationInfo


class Alerts:
    """The destinations to which the leader sends what needs attention. All methods require the admin role.

    Example::

        client.alerts.add("slack://TOKEN/#ops")
        assert not client.alerts.test("slack").error
    """

    def __init__(self, masters: MasterChannel) -> None:
        self._masters = masters

    def add(self, url: str, *, name: str = "", project: str = "") -> DestinationInfo:
        """Add a destination. Adding the same destination again changes nothing.

        Args:
            url: Any URL of Apprise. It is stored like a secret, and cannot be read again.
            name: Name of the destination. Default: the scheme of the URL, followed by the project if there is one.
            project: Send only the problems of this project's jobs, schedules and data. Default: all problems.

        Raises:
            InvalidArgument: Apprise does not accept the URL.
            AlreadyExists: A destination with this name has another URL or project.
            NotFound: The project does not exist.
        """
        if not isinstance(url, str):  # the message must not show the value
            raise InvalidArgument(f"url: must be a string, got {type(url).__name__}")
        _check_name(name)
        check_type("project", project, str)
        default_name = f"{scheme_of(url)}-{project}".removesuffix("-")
        return self._masters.call(AddDestination(name or default_name, url, project))

    def list(self) -> tuple[DestinationInfo, ...]:
        """List the destinations without their URLs, sorted by name."""
        return self._masters.call(ListDestinations())

    def remove(self, name: str) -> None:
        """Remove a destination. Raises NotFound."""
        _check_name(name)
        self._masters.call(RemoveDestination(name), done_if=NotFound)

    def test(self, name: str) -> DestinationInfo:
        """Let the leader send a test message, and return the destination, whose `error` is "" if that has worked.

        Raises:
            NotFound: There is no such destination.
        """
        _check_name(name)
        return self._masters.call(TestDestination(name))


def _check_name(name: str) -> None:
    """A URL in the place of a name must not be sent, because errors and the audit log show names."""
    check_type("name", name, str)
    if "://" in name:
        raise InvalidArgument("name: must be the name of a destination, not a URL; `tiflow alert list` lists them")
