"""The table of routes, and the OpenAPI document that is generated from it."""

import json

from tiflow.web import openapi
from tiflow.web.routes import ROUTES


def test_the_document_has_an_operation_with_its_own_id_for_each_route():
    paths = openapi.document()["paths"].values()
    assert len({operation["operationId"] for path in paths for operation in path.values()}) == len(ROUTES)


def test_each_array_has_a_schema_for_its_items_as_generators_of_clients_require():
    nodes = []
    json.loads(json.dumps(openapi.document()), object_hook=lambda node: nodes.append(node) or node)
    assert {type(node.get("items")) for node in nodes if node.get("type") == "array"} == {dict}
