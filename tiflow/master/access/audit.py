"""The audit log of a master."""

from tiflow.security.principal import Principal


class Audit:
    def record(self, principal: Principal, peer: str, method: str, outcome: str, request: object = None) -> None:
        """Add a line. `outcome` is the name of a gRPC status, and `request` is None if it was not decoded."""
