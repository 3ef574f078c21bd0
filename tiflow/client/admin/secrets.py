"""Management of the secrets of jobs: `client.secrets`."""

from tiflow.base.arguments import check_type
from tiflow.errors import InvalidArgument, NotFound
from tiflow.rpc.api.access import DeleteSecret, ListSecrets, PutSecret
from tiflow.rpc.to_masters import MasterChannel
from tiflow.spec.secrets import checked_value
from tiflow.views.records import SecretInfo


class Secrets:
    """Secret values that only tasks can read, as environment variables. All methods require the admin role.

    Example::

        client.secrets.put("payroll/db", password)
        tiflow.command(["./export.sh"], project="payroll", secrets={"DB_PASSWORD": "payroll/db"}).start()
    """

    def __init__(self, masters: MasterChannel) -> None:
        self._masters = masters

    def put(self, name: str, value: str) -> SecretInfo:
        """Create or replace a secret. Tasks that are already placed keep the old value.

        Args:
            name: Name of the secret, as `PROJECT/NAME`. Only the jobs of that project can use the secret.
            value: Text of at most 32 KiB.

        Raises:
            InvalidArgument: An argument is invalid.
            NotFound: The project does not exist.
        """
        check_type("name", name, str)
        if not isinstance(value, str):  # the message must not show the value
            raise InvalidArgument(f"value: must be a string, got {type(value).__name__}")
        return self._masters.call(PutSecret(name, checked_value(value, "value")))

    def list(self) -> tuple[SecretInfo, ...]:
        """List the secrets without their values, sorted by name."""
        return self._masters.call(ListSecrets())

    def delete(self, name: str) -> None:
        """Delete a secret. Tasks that need it fail from now on. Raises NotFound."""
        self._masters.call(DeleteSecret(name), done_if=NotFound)
